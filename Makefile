# Every target does all of its own set-up; see docs/internals/testing.md#the-set-up. The second run is quick.
.PHONY: help demo demo-kubernetes image deb rpm archive wheel install uninstall bench docs reference lint format clean clean-cache
.PHONY: check test test-all test-rest test-kubernetes test-upstream test-package
.PHONY: test-ci test-daily test-system test-versions test-vm test-bare
.NOTPARALLEL:

PYTHON := .venv/bin/python
# As in tools/common.sh: the programs that the set-up unpacks.
export PATH := $(CURDIR)/build/toolchain:$(PATH):/usr/sbin:/sbin:$(CURDIR)/build/bin

$(shell [ -x tools/setup.sh ] && [ ! -f weftnet/router ] || bash tools/unzipped.sh >&2)

define HELP
Try (root)
  demo             three nodes in network namespaces, real traffic, a table
  demo-kubernetes  three nodes of a real Kubernetes, with Weftnet as their network
  bench            the figures of docs/benchmarks.md, into bench/results
Build; ARCH=arm64 for that CPU family
  deb              the package with its own Python, build/weftnet_*.deb; the same build by rpm and archive
  image            the image for Kubernetes and Docker, build/weftnet.tar (root)
  wheel            the Python package, dist/weftnet-*.whl
  install          for this host, without a package: PREFIX=/usr/local (root); also uninstall
  docs             the manual as a site with search, build/site/index.html
  reference        rewrite the generated parts of the manual and of the Helm chart
  clean            remove everything that the others made in this tree
  clean-cache      remove the downloads and builds in ~/.cache/weftnet
Test: docs/internals/testing.md
  lint             ruff, mypy, shellcheck and clang-format; make format rewrites Python and C
  check            lint, and every test that needs no root
  test             the quick tests, and as root real nodes for each feature that needs no container runtime
  test-ci          what .ci/run adds: lint, slow and system tests, sanitizers, package, Kubernetes (root)
  test-daily       the endurance tests and further variants that .ci/run leaves out; SUBJECT=mesh for one subject (root)
  test-all         every suite but the last two, with coverage (root)
  test-system      whole nodes and container runtimes (root)
  test-kubernetes  the image under its manifest, on a real Kubernetes (root)
  test-package     the packages and the image on bare hosts that boot (root)
  test-delivery    source distribution, zip, git URL, wheel, image, musl, workflows (root)
  test-arm64       the wheel for arm64 and the tests of its C code, under qemu-user
  test-versions    the oldest and newest supported nft, Python, Docker and podman (root)
  test-vm          Debian's stock kernel and NIC drivers, under qemu (root)
  test-bare        make demo and make test on bare Debian 12 and 13 (root)
  test-upstream    Kubernetes' own suites for networks and policies (root)
Release: docs/internals/releasing.md
  lock             renew requirements.lock; UPGRADE=1 takes the newest versions
  version          set the version everywhere: NEW=1.2.3
  release          test-all, test-bare, then every file of a release, into dist/release (root); publish uploads them
endef

help: export HELP := $(HELP)
help:
	@echo "$$HELP"

demo:
	@tools/setup.sh demo
	@.venv/bin/weft demo $(DEMO_ARGS)

# The tiers of docs/internals/testing.md. With PYTEST_ARGS, make test runs lint and only those tests.
TIERS = $(PYTHON) -m tests.tiers $(if $(COVERAGE),--coverage)

check:
	@tools/setup.sh test
	@$(TIERS) check

test:
ifdef PYTEST_ARGS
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

test-all test-rest: COVERAGE := 1
test-all test-rest test-daily test-system:
	@tools/setup.sh test-daily
	@$(TIERS) $(@:test-%=%) $(if $(filter test-daily,$@),$(SUBJECT))

# A real Kubernetes is built from source at first, which takes 10 to 20 minutes.
demo-kubernetes:
	@tools/setup.sh kubernetes image
	@tools/image.sh
	@tools/kubernetes.sh
	@$(PYTHON) -m weftnet.lab.kubernetes.demo

test-kubernetes:
	@tools/setup.sh test image
	@tools/image.sh
	@tools/kubernetes.sh
	@$(PYTHON) -m pytest $(or $(PYTEST_ARGS),tests/kubernetes)

test-upstream:
	@tools/setup.sh test image
	@tools/image.sh
	@tools/kubernetes.sh
	@tools/kubernetes.sh suites
	@$(PYTHON) -m pytest $(or $(PYTEST_ARGS),tests/upstream)

test-package:
	@tools/setup.sh test-package image
	@tools/image.sh
	@$(PYTHON) -m pytest -n 3 --dist loadgroup $(or $(PYTEST_ARGS),tests/systemd)

test-versions:
	@tools/setup.sh test-versions package image
	@tools/image.sh
	@$(PYTHON) -m pytest $(or $(PYTEST_ARGS),tests/versions)

test-vm:
	@tools/setup.sh test-vm
	@$(PYTHON) -m pytest $(or $(PYTEST_ARGS),tests/vm)

test-bare:
	@tools/bare-check.sh --release bookworm --from zip demo test
	@tools/bare-check.sh --release trixie --from shallow demo test
	@tools/bare-check.sh --release bookworm --from clone --user test
	@tools/bare-check.sh --release trixie --from zip --user test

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
.PHONY: test-delivery test-arm64 lock version release publish

test-delivery:
	@tools/setup.sh test-delivery image
	@tools/image.sh
	@tools/wheel.sh
	@$(PYTHON) -m pytest -n 2 --dist loadgroup $(or $(PYTEST_ARGS),tests/delivery)

test-arm64:
	@tools/setup.sh test-arm64
	@tools/test-arm64.sh $(PYTEST_ARGS)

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
