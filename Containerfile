# The image of a node, for Kubernetes or Docker: weft, nft, and the CNI plugins that a bare host lacks.
#
# `make image` builds it on a machine that reaches no registry of images. Elsewhere any builder does:
#
#     podman build --build-arg COMMIT=$(git rev-parse HEAD) -t localhost/weftnet .
#
# It starts whatever `weft` can do: `weft kube-node`, `weft docker-node`, `weft status`. The last stage
# begins empty, so that neither compiler nor package manager reaches it.
# docs/start/kubernetes.md and docs/start/install.md#a-node-as-a-container show how it is used.

# Debian 12 with apt; nothing else of it is needed.
ARG BASE=docker.io/library/debian:12-slim
# The same for the CPU of the machine that builds, which compiles for the other one without emulation.
ARG BUILD_BASE=${BASE}

# ---- Weftnet with its own Python: /opt/weft -------------------------------------------------------
FROM --platform=$BUILDPLATFORM ${BUILD_BASE} AS build
RUN apt-get -qq update \
    && DEBIAN_FRONTEND=noninteractive apt-get -qq install -y --no-install-recommends \
        gcc libc6-dev libsodium-dev libssl-dev python3-venv
ARG TARGETARCH
ENV ARCH=$TARGETARCH PIP_NO_CACHE_DIR=1
WORKDIR /src
# The dependencies first: their layer stays when only our own files change. The secrets are
# optional: a pip.conf and certificates of the machine that builds.
COPY .python-version pyproject.toml requirements.lock ./
COPY weftnet/base/version.py weftnet/base/
COPY tools/cache.sh tools/common.sh tools/lock.py tools/setup.sh tools/sysroot.sh tools/wheels.sh tools/
COPY tools/setup tools/setup
RUN --mount=type=secret,id=pip.conf,target=/etc/pip.conf \
    --mount=type=secret,id=certificates,target=/etc/ssl/certs/ca-certificates.crt \
    tools/setup.sh bundle && tools/wheels.sh bundle dependencies
COPY tools/nft tools/nft
RUN apt-get -qq update \
    && DEBIAN_FRONTEND=noninteractive apt-get -qq install -y --no-install-recommends libnftnl-dev \
    && tools/nft/build.sh /nft
COPY . ./
ARG COMMIT
RUN if [ -n "$COMMIT" ]; then echo "$COMMIT" >weftnet/base/commit.txt; fi \
    && tools/environment.sh --bundle /opt/weft

# ---- the reference CNI plugins, from their source ------------------------------------------------
FROM --platform=$BUILDPLATFORM ${BUILD_BASE} AS plugins
RUN apt-get -qq update \
    && DEBIAN_FRONTEND=noninteractive apt-get -qq install -y --no-install-recommends ca-certificates golang-go
ARG TARGETARCH
ARG GOPROXY
COPY tools/plugins.sh /src/
COPY tools/plugins /src/plugins
RUN --mount=type=secret,id=certificates,target=/etc/ssl/certs/ca-certificates.crt \
    ARCH=$TARGETARCH /src/plugins.sh /plugins

# ---- what Debian has: everything else --------------------------------------------------------------
FROM --platform=$TARGETPLATFORM ${BASE} AS root
RUN apt-get -qq update \
    && DEBIAN_FRONTEND=noninteractive apt-get -qq install -y --no-install-recommends dbus-bin iptables kmod nftables
# What a node never runs. Perl goes last, since others are removed by it. The licences stay.
RUN dpkg --purge --force-all apt e2fsprogs gpgv libapt-pkg6.0 libdb5.3 libext2fs2 libgnutls30 \
        libhogweed6 libidn2-0 libnettle8 libp11-kit0 libunistring2 logsave tzdata \
    && dpkg --purge --force-all perl-base \
    && rm -rf /tmp/* /etc/apt /var/cache/* /var/lib/apt /var/log/* /usr/lib/*/gconv /usr/lib/*/perl-base \
        /usr/share/info /usr/share/locale /usr/share/man \
    && find /usr/share/doc -type f ! -name copyright -delete && find /usr/share/doc -xtype l -delete

FROM scratch
COPY --from=root / /
# Debian's nft, behind a wrapper that lets it read what newer versions write: tools/nft/compat.c
COPY --from=root /usr/sbin/nft /usr/lib/nft/nft
COPY --from=build /nft /
COPY --from=plugins /plugins /
COPY --from=build /opt/weft /opt/weft
COPY deploy/compose/compose.yaml /usr/share/weftnet/
ENV PATH=/opt/weft/bin:/usr/sbin:/usr/bin:/sbin:/bin
# The host's bus, on which dbus-send reaches firewalld.
ENV DBUS_SYSTEM_BUS_ADDRESS=unix:path=/host/run/dbus/system_bus_socket
ARG VERSION
ARG COMMIT
LABEL org.opencontainers.image.title="Weftnet" \
      org.opencontainers.image.version="$VERSION" \
      org.opencontainers.image.revision="$COMMIT" \
      org.opencontainers.image.description="A Layer-2 overlay network for containers that speaks Weave Net's wire protocols"
ENTRYPOINT ["weft"]
