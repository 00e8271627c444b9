package storage

import (
	"fmt"
	"os"
	"slices"

	"golang.org/x/sys/unix"

	"github.com/benchfs/benchfs/test/support/sandbox"
)

// makeDir returns a new directory of the user, which is unmounted when the test ends if it has become a mount point.
func (s *Server) makeDir(name string) string {
	dir := s.dir + "/" + name
	s.must(os.Mkdir(dir, 0o755))
	s.must(os.Chown(dir, sandbox.UserID, sandbox.UserID))
	s.t.Cleanup(func() { _ = unix.Unmount(dir, unix.MNT_DETACH) })
	return dir
}

// mountFUSE appends a new mount point to the command of a FUSE server, and returns it once it is mounted.
func (s *Server) mountFUSE(name, command string) string {
	dir := s.makeDir(name)
	s.spawn(command + " " + dir)
	s.awaitScript("mountpoint -q " + dir)
	return dir
}

func (s *Server) mountClients(command string) {
	for i := range numClients {
		s.Clients = append(s.Clients, s.mountFUSE(fmt.Sprint("client", i), command))
	}
}

func (s *Server) mountLocal(command string) {
	s.Direct = s.makeDir("files")
	s.run(command + " files")
	s.Clients = slices.Repeat([]string{s.Direct}, numClients)
}

func (s *Server) startTmpfs() { s.mountLocal("mount -t tmpfs -o mode=755 none") }

func (s *Server) startExt4() {
	s.mountLocal("mkfs.ext4 -q image 8G; mount -o loop,noinit_itable image")
}

func (s *Server) startBindFS() {
	if s.Direct == "" {
		s.Direct = s.makeDir("files")
	}
	s.mountClients("bindfs -f -o attr_timeout=600 " + s.Direct)
}

// startSSHFS connects each client to OpenSSH's SFTP server, which runs as the user. It leaves out only the encryption.
func (s *Server) startSSHFS(options string) {
	if s.Direct == "" {
		s.Direct = s.makeDir("files")
	}
	s.run(fmt.Sprintf(`server=$(ls /usr/lib/openssh/sftp-server)
		printf '#!/bin/sh\nexec setpriv --reuid %d --regid %[1]d --clear-groups %%s\n' $server >ssh
		chmod +x ssh`, sandbox.UserID))
	s.mountClients("sshfs -f -o allow_other,ssh_command=$PWD/ssh," + options + " server:" + s.Direct)
}

// containsSymlinks reports whether sshfs is new enough to hide the targets of some symbolic links by default.
func (s *Server) containsSymlinks() bool {
	return s.newShell("sshfs -h 2>&1 | grep -q no_contain_symlinks").Run() == nil
}

// startSSHFSAsAdvised uses the options that a job asks for when it refuses sshfs.
func (s *Server) startSSHFSAsAdvised() {
	options := "dir_cache=no"
	if s.containsSymlinks() {
		options += ",no_contain_symlinks"
	}
	s.startSSHFS(options)
}

func (s *Server) startContainedSSHFS() {
	s.run("command -v sshfs")
	if !s.containsSymlinks() {
		s.t.Skip("needs an sshfs with the option contain_symlinks")
	}
	s.startSSHFS("dir_cache=no")
}

// startMooseFS uses a network namespace, because MooseFS refuses loopback addresses.
func (s *Server) startMooseFS() {
	const ip = "10.98.0.1"
	s.run(`command -v mfsmaster; command -v mfschunkserver; command -v mfsmount
		mkdir master server chunks
		printf 'MFSM NEW' >master/metadata.mfs
		echo '* / rw,alldirs,admin,maproot=0:0' >exports
		echo $PWD/chunks >disks
		configure() { printf '%s\n' WORKING_USER=root WORKING_GROUP=root NICE_LEVEL=0 "$@"; }
		configure DATA_PATH=$PWD/master EXPORTS_FILENAME=$PWD/exports >master.cfg
		configure DATA_PATH=$PWD/server HDD_CONF_FILENAME=$PWD/disks MASTER_HOST=` + ip + ` >server.cfg`)

	master := s.spawn("unshare --net sh -ec 'ip link set lo up; ip addr add " + ip + " dev lo; touch isolated; " +
		"exec mfsmaster -f -c $PWD/master.cfg'")
	enter := fmt.Sprintf("nsenter --net --target %d ", master)
	s.awaitScript("test -e isolated; " + enter + "bash -c ': </dev/tcp/" + ip + "/9421'")
	s.spawn(enter + "mfschunkserver -f -c $PWD/server.cfg")

	mount := enter + "mfsmount -f -o mfsnice=0 -H " + ip
	const uncached = " -o mfsattrcacheto=0,mfsentrycacheto=0,mfsdirentrycacheto=0,mfscachemode=DIRECT"
	s.Direct = s.mountFUSE("direct", mount+uncached)
	s.run(enter + "mfssetgoal 1 direct; " + enter + "mfssettrashtime 0 direct")
	s.awaitScript("timeout 60 dd if=exports of=direct/ready conv=fsync; rm direct/ready")
	s.must(os.Chown(s.Direct, sandbox.UserID, sandbox.UserID))
	s.mountClients(mount)
}

// startNFS runs the kernel's server and client with their default caches. It would disturb a real machine's exports.
func (s *Server) startNFS() {
	if os.Getenv("BENCHFS_TEST_GUEST") == "" {
		s.t.Fatal("NFS runs only in a guest; use 'make test-long WHAT=nfs'")
	}

	s.Direct = s.makeDir("files")
	s.run(`mount -t tmpfs none /var/lib; mkdir -p /var/lib/nfs/v4recovery; touch /var/lib/nfs/etab
		mountpoint -q /proc/fs/nfsd || mount -t nfsd none /proc/fs/nfsd
		exportfs -i -o rw,fsid=0,no_root_squash,no_subtree_check 127.0.0.1:$PWD/files`)
	s.spawn("rpc.mountd --foreground -N 2 -N 3")
	s.run("rpc.nfsd -N 3 --grace-time 10")
	s.t.Cleanup(func() { s.run("rpc.nfsd 0") })

	for i := range numClients {
		dir := s.makeDir(fmt.Sprint("client", i))
		s.await("mount", func() error {
			const options = "vers=4.2,addr=127.0.0.1,clientaddr=127.0.0.1,nosharecache"
			return unix.Mount("127.0.0.1:/", dir, "nfs4", 0, options)
		})
		s.Clients = append(s.Clients, dir)
	}
}
