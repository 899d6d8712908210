# The Debian package, from the files in build/deb: see dev/scripts/build_deb.sh.
name: quiesce
arch: ${ARCH}
version: ${VERSION}
# Compiled dependencies work with one version of Python only.
release: python${PYTHON}
maintainer: The authors of Quiesce <root@localhost>
description: |
  Replicated record store that backs itself up while it serves
  Three or more nodes replicate records through a log. For a backup, one
  replica is taken out of service, copied, and returned. This package has the
  daemons, the command line, and units for systemd. It starts nothing.
license: Apache-2.0
section: database
priority: optional
depends:
  - python${PYTHON}
suggests:
  - bash-completion
contents:
  - src: build/deb
    dst: /
    type: tree
  - src: deploy/config/node.toml
    dst: /etc/quiesce/node.toml
    type: config
  - src: deploy/config/coordinator.toml
    dst: /etc/quiesce/coordinator.toml
    type: config
  - src: /opt/quiesce/bin/quiesce
    dst: /usr/bin/quiesce
    type: symlink
scripts:
  postinstall: deploy/debian/postinst
  preremove: deploy/debian/prerm
  postremove: deploy/debian/postrm
