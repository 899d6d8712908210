# Builds the Debian package from the files in build/deb. See dev/scripts/build_deb.sh.
name: quiesce
arch: ${ARCH}
version: ${VERSION}
# The compiled dependencies work with only one Python version.
release: python${PYTHON}
maintainer: The authors of Quiesce <root@localhost>
description: |
  Replicated record store that backs itself up while it serves
  Three or more nodes replicate records through a log. For a backup, one
  replica is drained, copied, and returned to service. This package contains
  the daemons, the command-line tool and systemd units. It does not start any
  service.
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
