#!/usr/bin/env bash
# Set Weftnet's version, the Helm chart's version, the image tags, and the manual's examples: tools/version.sh NEW
set -euo pipefail
cd "$(dirname "$0")/.."
source tools/common.sh
new=${1:-}
# forms that are also image tags, and that Debian sorts as Python does
[[ $new =~ ^[0-9]+\.[0-9]+\.[0-9]+(\.dev[0-9]+|rc[0-9]+)?$ ]] ||
    die "give the version as in NEW=1.2.3, NEW=1.2.3rc1 or NEW=1.2.3.dev0; it is $version now"
sed -i "s/^VERSION: Final = .*/VERSION: Final = \"$new\"/" weftnet/base/version.py
sed -i "s|image: localhost/weftnet:.*|image: localhost/weftnet:$new|" deploy/*/*.yaml tests/lab/kubernetes/*.yaml
sed -i -E "s|(localhost/weftnet:)[^ ]+|\\1$new|" docs/start/install.md
sed -i -E "s/(\`weft |^ +Version: )${version//./\\.}([+ ])/\\1$new\\2/" docs/start/install.md docs/operate/monitoring.md
semver=$(sed -E 's/\.?(dev|rc)/-\1/' <<<"$new") # Helm takes no other form
sed -i -e "s/^version: .*/version: $semver/" -e "s/^appVersion: .*/appVersion: $new/" deploy/helm/weftnet/Chart.yaml
say "$version is now $new"
