# The configuration from which nFPM builds the .deb and the .rpm. tools/package.sh sets the variables.
name: weftnet
version: ${VERSION}
version_schema: none
arch: ${ARCH}
maintainer: ${MAINTAINER}
license: Apache-2.0
section: net
priority: optional
description: |-
  flat Ethernet for containers on many hosts
  Weftnet connects the containers of many hosts by one network, over a mesh of
  routers that find each other. It speaks the wire protocols of Weave Net 2.8.

  Installing the package starts nothing: "weft launch --detach" starts a node,
  also at every boot. "weft demo" needs the suggested packages.
contents:
  - {src: "${FILES}/stage/usr", dst: /usr, type: tree, expand: true}
  - {dst: /etc/weft, type: dir}
  - {src: "${FILES}/zsh/site-functions/_weft", dst: /usr/share/zsh/vendor-completions/_weft, expand: true, packager: deb}
  - {src: "${FILES}/zsh/site-functions/_weft", dst: /usr/share/zsh/site-functions/_weft, expand: true, packager: rpm}
scripts:
  preremove: deploy/package/prerm
  postremove: deploy/package/postrm
deb:
  compression: zstd
rpm:
  compression: zstd
  buildhost: localhost
  scripts:
    # after the files of the previous release are gone
    posttrans: deploy/package/postinst
overrides:
  deb:
    depends: ["libc6 (>= ${GLIBC})", nftables]
    recommends: [iproute2, kmod]
    suggests: [ethtool, iperf3, iputils-ping]
    scripts:
      postinstall: deploy/package/postinst
  rpm:
    depends: ["glibc >= ${GLIBC}", nftables]
    recommends: [iproute, kmod]
    suggests: [ethtool, iperf3, iputils]
