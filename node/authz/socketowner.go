package authz

import (
	"encoding/binary"
	"errors"
	"net/netip"
	"os"

	"golang.org/x/sys/unix"
)

// These mirror linux/inet_diag.h; see sock_diag(7).
type (
	socketID struct {
		SourcePort, DestPort [2]byte // big-endian
		Source, Dest         [16]byte
		Interface            uint32
		Cookie               [2]uint32
	}
	diagRequest struct {
		unix.NlMsghdr
		Family, Protocol, _, _ uint8
		States                 uint32
		ID                     socketID
	}
	diagResponse struct {
		unix.NlMsghdr
		Family, State, _, _ uint8
		ID                  socketID
		_, _, _, UID, Inode uint32
	}
)

// findSocketOwner returns the user who has created the local TCP socket with the given addresses.
func findSocketOwner(source, dest netip.AddrPort) (uid uint32, err error) {
	// TCP has no SO_PEERCRED, so ask the kernel for the socket at the other end, by its exact addresses.
	fd, err := unix.Socket(unix.AF_NETLINK, unix.SOCK_DGRAM|unix.SOCK_CLOEXEC, unix.NETLINK_SOCK_DIAG)
	if err != nil {
		return 0, os.NewSyscallError("socket", err)
	}
	defer unix.Close(fd)
	anyCookie := [2]uint32{^uint32(0), ^uint32(0)}
	req := diagRequest{Family: unix.AF_INET6, Protocol: unix.IPPROTO_TCP, ID: socketID{Cookie: anyCookie}}
	req.NlMsghdr = unix.NlMsghdr{
		Len: uint32(binary.Size(req)), Type: unix.SOCK_DIAG_BY_FAMILY, Flags: unix.NLM_F_REQUEST,
	}

	// A dual-stack listener shows an IPv4 client with a mapped address, but that client's socket is IPv4.
	if source.Addr().Unmap().Is4() {
		req.Family = unix.AF_INET
	}
	copy(req.ID.Source[:], source.Addr().Unmap().AsSlice())
	copy(req.ID.Dest[:], dest.Addr().Unmap().AsSlice())
	binary.BigEndian.PutUint16(req.ID.SourcePort[:], source.Port())
	binary.BigEndian.PutUint16(req.ID.DestPort[:], dest.Port())
	buf, _ := binary.Append(make([]byte, 0, 1024), binary.NativeEndian, req) // it has a fixed size
	if err := unix.Sendto(fd, buf, 0, &unix.SockaddrNetlink{Family: unix.AF_NETLINK}); err != nil {
		return 0, os.NewSyscallError("sendto", err)
	}
	n, _, err := unix.Recvfrom(fd, buf[:cap(buf)], unix.MSG_DONTWAIT) // the kernel responds during sendto
	if err != nil {
		return 0, os.NewSyscallError("recvfrom", err)
	}

	// A socket that its process has closed has no inode, and is reported as root's. If there is none at
	// all, the kernel describes a listener on that port.
	var r diagResponse
	_, err = binary.Decode(buf[:n], binary.NativeEndian, &r)
	if err != nil || r.Type != unix.SOCK_DIAG_BY_FAMILY || r.Inode == 0 || r.State == unix.BPF_TCP_LISTEN {
		return 0, errors.New("the socket has been closed")
	}
	return r.UID, nil
}
