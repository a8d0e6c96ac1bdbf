# Every target does all of its own set-up; see tools/setup.sh. The second run is quick.
.PHONY: help demo demo-kubernetes image deb wheel install uninstall test test-kubernetes test-upstream test-package check bench lint clean
.PHONY: test-all test-rest
.NOTPARALLEL:

PYTHON := .venv/bin/python

help:
	@echo "make demo   three nodes in network namespaces, real traffic, a table (root)"
	@echo "make check  lint, and every test that needs no root"
	@echo "make test   that, and real nodes for every feature (root runs all of it)"
	@echo "make test-all  that, and all slower suites, with coverage (root)"
	@echo "make bench  the figures of docs/benchmarks.md, into bench/results (root)"
	@echo "make image  the image for Kubernetes, build/weftnet.tar (root)"
	@echo "make deb    the Debian package, build/weftnet_*.deb"
	@echo "make wheel  the Python package, dist/weftnet-*.whl"
	@echo "make install, make uninstall  for this host, without a package: PREFIX=/usr/local (root)"
	@echo "make lint   ruff and mypy"
	@echo "make clean  remove everything that the others made"
	@echo "make demo-kubernetes  three nodes of a real Kubernetes, with Weftnet as their network (root)"
	@echo "make test-kubernetes  the tests that need one, which make test-all includes (root)"
	@echo "make test-upstream    Kubernetes' own suites for networks and policies (root)"
	@echo "make test-package  the Debian package on bare hosts that boot (root)"

demo:
	@tools/setup.sh demo
	@.venv/bin/weft demo $(DEMO_ARGS)

# The tiers of docs/testing.md. With PYTEST_ARGS, make test runs lint and only those tests.
TIERS = $(PYTHON) -m tests.tiers $(if $(COVERAGE),--coverage)

check:
	@tools/setup.sh test
	@$(TIERS) check

test:
	@tools/setup.sh test
ifdef PYTEST_ARGS
	@tools/lint.sh
	@$(PYTHON) -m pytest $(PYTEST_ARGS)
else
	@$(TIERS) test
endif

test-all test-rest: COVERAGE := 1
test-all test-rest:
	@tools/setup.sh test
	@$(TIERS) $(@:test-%=%)

# A real Kubernetes is built from source at first, which takes 10 to 20 minutes.
demo-kubernetes: image
	@tools/setup.sh kubernetes
	@tools/kubernetes.sh
	@$(PYTHON) -m weftnet.lab.kubernetes.demo

test-kubernetes: image
	@tools/setup.sh test
	@tools/kubernetes.sh
	@$(PYTHON) -m pytest $(or $(PYTEST_ARGS),tests/kubernetes)

test-upstream: image
	@tools/setup.sh test
	@tools/kubernetes.sh
	@tools/kubernetes.sh suites
	@$(PYTHON) -m pytest $(or $(PYTEST_ARGS),tests/upstream)

test-package:
	@tools/setup.sh test
	@$(PYTHON) -m pytest $(or $(PYTEST_ARGS),tests/systemd)

image:
	@tools/setup.sh image
	@tools/image.sh

deb:
	@tools/setup.sh package
	@tools/deb.sh

wheel:
	@tools/setup.sh install
	@tools/wheel.sh

install:
	@tools/setup.sh install
	@tools/install.sh install

uninstall:
	@tools/install.sh uninstall

bench: image
	@tools/setup.sh bench
	@tools/kubernetes.sh
	@$(PYTHON) -m bench

lint:
	@tools/setup.sh lint
	@tools/lint.sh

clean:
	rm -rf .venv build dist *.egg-info .mypy_cache .ruff_cache .pytest_cache .hypothesis .benchmarks
	rm -rf bench/results native/_datapath.* cni/stub/weft-cni
	find . -name __pycache__ -type d -prune -exec rm -rf {} +
