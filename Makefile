# Every target does all of its own set-up; see docs/internals/testing.md#the-set-up. The second run is quick.
.PHONY: help demo demo-kubernetes image deb rpm archive wheel install uninstall bench docs reference lint format clean clean-cache
.PHONY: check test test-ci test-daily test-all test-upstream
.NOTPARALLEL:

PYTHON := .venv/bin/python
# As in tools/common.sh: the programs that the set-up unpacks.
export PATH := $(CURDIR)/build/toolchain:$(PATH):/usr/sbin:/sbin:$(CURDIR)/build/bin

$(shell [ -x tools/setup.sh ] && [ ! -f weftnet/router ] || bash tools/unzipped.sh >&2)

define HELP
Contribute: test a change with these three commands
  check            run lint and every test that needs no root
  test             run the quick tests; as root, these include real nodes
  .ci/run          run everything that must pass before a change lands (a script, not a target; needs root)
Try it (needs root)
  demo             start three nodes in network namespaces, send real traffic, and print the results
  demo-kubernetes  start a real Kubernetes cluster of three nodes, with Weftnet as its network
  bench            measure the figures of docs/benchmarks.md, and write them to bench/results
Build: add ARCH=arm64 to build a package, image or wheel for arm64
  deb              build the Debian package, which bundles Python: build/weftnet_*.deb
  rpm, archive     build the same content as an RPM or as a tar archive
  image            build the image for Kubernetes and Docker: build/weftnet.tar (needs root)
  wheel            build the Python package: dist/weftnet-*.whl
  install          install on this host without a package, below PREFIX=/usr/local (needs root)
  uninstall        remove what install has installed (needs root)
  docs             build the manual as a site with search: build/site/index.html
  reference        regenerate the generated parts of the manual and of the Helm chart
  clean            remove all build and test output from this tree
  clean-cache      remove the downloads and builds in ~/.cache/weftnet
More checks and tests: see docs/internals/testing.md. All from test-ci on need root
  lint             run ruff, mypy, shellcheck and clang-format
  format           reformat the Python and C code
  test-ci          run the rest of .ci/run: lint, slow and system tests, sanitizers, package, Kubernetes
  test-daily       run the endurance tests and variants that .ci/run leaves out; SUBJECT=mesh selects one subject
  test-all         run every suite except bare and upstream, with coverage
  test-upstream    run Kubernetes' own test suites for networking and network policy
  test SUITE=NAME  run one suite, such as system, kubernetes or package; PYTEST_ARGS selects tests
Release: see docs/internals/releasing.md
  lock             update requirements.lock; UPGRADE=1 takes the newest versions
  version          set the version in all files: NEW=1.2.3
  release          run test-all and the suite bare, then build every file of a release in dist/release (needs root)
  publish          upload the images and files that release has built
endef

help: export HELP := $(HELP)
help:
	@echo "$$HELP"

demo:
	@tools/setup.sh demo
	@.venv/bin/weft demo $(DEMO_ARGS)

# The tiers of docs/internals/testing.md. With PYTEST_ARGS alone, make test runs lint and only those tests.
TIERS = $(PYTHON) -m tests.tiers $(if $(COVERAGE),--coverage)

check:
	@tools/setup.sh test
	@$(TIERS) check

test:
ifneq ($(SUITE),)
	@tools/suite.sh '$(SUITE)' $(PYTEST_ARGS)
else ifdef PYTEST_ARGS
	@tools/setup.sh test
	@tools/lint.sh
	@$(PYTHON) -m pytest $(PYTEST_ARGS)
else
	@tools/setup.sh test-quick
	@$(TIERS) test
endif

test-ci:
	@tools/setup.sh test
	@$(TIERS) ci

test-daily:
	@tools/setup.sh test-daily
	@$(TIERS) daily $(SUBJECT)

test-all: COVERAGE := 1
test-all:
	@tools/setup.sh test-daily
	@$(TIERS) all

test-upstream:
	@tools/suite.sh upstream $(PYTEST_ARGS)

# A real Kubernetes is built from source at first, which takes 10 to 20 minutes.
demo-kubernetes:
	@tools/setup.sh kubernetes image
	@tools/image.sh
	@tools/kubernetes.sh
	@$(PYTHON) -m tests.lab.kubernetes.demo

image:
	@tools/setup.sh image
	@tools/image.sh

deb rpm archive:
	@tools/setup.sh package
	@tools/package.sh $@

wheel:
	@tools/setup.sh wheel
	@tools/wheel.sh

install:
	@tools/setup.sh install
	@tools/tree.sh build/install
	@build/install/install.sh

uninstall:
	@deploy/install.sh uninstall

bench:
	@tools/setup.sh bench image
	@tools/image.sh
	@tools/kubernetes.sh
	@$(PYTHON) -m bench

docs:
	@tools/setup.sh docs
	@build/docs/bin/zensical build --clean --strict

reference:
	@tools/setup.sh reference
	@$(PYTHON) tools/reference.py docs

lint:
	@tools/setup.sh lint
	@tools/lint.sh

format:
	@tools/setup.sh lint
	@tools/lint.sh --format

clean-cache:
	@bash -ec 'source tools/cache.sh; remove_entries'

clean:
	rm -rf .venv build dist *.egg-info .cache .mypy_cache .ruff_cache .pytest_cache .hypothesis .benchmarks
	rm -rf bench/results native/_datapath.* cni/stub/weft-cni
	find . -name __pycache__ -type d -prune -exec rm -rf {} +

# ---- delivery and releases: docs/internals/releasing.md ----------------------------------------------------
.PHONY: lock version release publish

lock:
	@tools/setup.sh lock
	@build/lock/bin/python tools/lock.py renew $(if $(UPGRADE),--upgrade)

version:
	@tools/version.sh $(NEW)

release:
	@tools/release.sh

publish:
	@tools/setup.sh publish
	@tools/publish.sh
