# The deb and the rpm. packaging/build runs nfpm in its staging directory, where tree/ holds the
# contents of the tarball.
name: benchfs
arch: ${PACKAGE_ARCH}
version: ${PACKAGE_VERSION}
version_schema: none
release: "1"
section: net
priority: optional
maintainer: BenchFS maintainers
license: Apache-2.0
description: |-
  distributed file system for HPC and AI scratch data
  BenchFS pools the local drives of compute nodes into one POSIX file system,
  and shows which jobs, users and directories the I/O time goes to. This
  package has the daemon, the command-line client and the FUSE mount.
depends: [systemd]
recommends: [fuse3]
scripts:
  postinstall: packaging/postinstall
  preremove: packaging/preremove
  postremove: packaging/postremove
rpm:
  buildhost: localhost # for reproducible builds
contents:
  - {src: tree/bin/*, dst: /usr/bin/}
  - {src: ../bin/benchfs, dst: /usr/sbin/mount.fuse.benchfs, type: symlink}
  - {dst: /etc/benchfs, type: dir}
  - {src: packaging/benchfs.toml, dst: /etc/benchfs/benchfs.toml, type: config|noreplace}
  - {src: benchfsd.service, dst: /usr/lib/systemd/system/}
  - {src: tree/lib/sysusers.d/*, dst: /usr/lib/sysusers.d/}
  - {src: tree/lib/tmpfiles.d/*, dst: /usr/lib/tmpfiles.d/}
  - {src: tree/share/man/man1/*, dst: /usr/share/man/man1/}
  - {src: tree/share/man/man5/*, dst: /usr/share/man/man5/}
  - {src: tree/share/man/man8/*, dst: /usr/share/man/man8/}
  - {src: tree/share/bash-completion/completions/*, dst: /usr/share/bash-completion/completions/}
  - {src: tree/share/fish/vendor_completions.d/*, dst: /usr/share/fish/vendor_completions.d/}
  - {src: tree/share/zsh/site-functions/*, dst: /usr/share/zsh/vendor-completions/, packager: deb}
  - {src: tree/share/zsh/site-functions/*, dst: /usr/share/zsh/site-functions/, packager: rpm}
  - {src: tree/share/doc/benchfs, dst: /usr/share/doc/benchfs, type: tree}
  - {src: tree/share/doc/benchfs/LICENSE, dst: /usr/share/doc/benchfs/copyright, packager: deb}
