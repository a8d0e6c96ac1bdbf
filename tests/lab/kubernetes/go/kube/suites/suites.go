// Package suites keeps the modules of upstream's test suites in go.mod. Nothing builds it:
// tools/kubernetes.sh compiles the tests of these packages.
package suites

import (
	_ "k8s.io/kubernetes/test/e2e"
	_ "sigs.k8s.io/network-policy-api/conformance"
)
