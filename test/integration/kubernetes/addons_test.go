package kubernetes

import (
	"fmt"
	"net"
	"path"
	"strings"

	"github.com/miekg/dns"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/types/known/emptypb"
)

// serveDNS resolves the names that headless Services give to pods.
func (c cluster) serveDNS() {
	conn, err := net.ListenPacket("udp", "10.44.0.1:53")
	c.must(err)
	c.Cleanup(func() { _ = conn.Close() })

	respond := func(w dns.ResponseWriter, query *dns.Msg) {
		reply := new(dns.Msg).SetRcode(query, dns.RcodeNameError)
		reply.Authoritative = true
		question := query.Question[0]
		for _, ip := range c.resolve(question.Name) {
			reply.Rcode = dns.RcodeSuccess
			if question.Qtype == dns.TypeA {
				header := dns.RR_Header{Name: question.Name, Rrtype: dns.TypeA, Class: dns.ClassINET}
				reply.Answer = append(reply.Answer, &dns.A{Hdr: header, A: net.ParseIP(ip)})
			}
		}
		_ = w.WriteMsg(reply) // the pod retries
	}
	go func() { _ = dns.ActivateAndServe(nil, conn, dns.HandlerFunc(respond)) }() // ends with conn
}

func (c cluster) resolve(name string) (addresses []string) {
	name, isLocal := strings.CutSuffix(name, ".default.svc.cluster.local.")
	host, service, isPod := strings.Cut(name, ".")
	if !isLocal || !isPod {
		return nil
	}
	var found struct {
		Items []struct {
			Endpoints []struct {
				Hostname   string
				Addresses  []string
				Conditions struct{ Ready bool }
			}
		}
	}
	c.decode("/apis/discovery.k8s.io/v1/endpointslices?labelSelector=kubernetes.io/service-name="+service, &found)
	for _, item := range found.Items {
		for _, e := range item.Endpoints {
			if e.Hostname == host && e.Conditions.Ready {
				addresses = append(addresses, e.Addresses...)
			}
		}
	}
	return addresses
}

// encodeFields returns a protobuf message whose fields, from number 1 on, are these strings or messages. The generated
// code for device plugins would add much of Kubernetes to go.mod.
func encodeFields(values ...string) string {
	var b []byte
	for i, value := range values {
		if value != "" {
			b = protowire.AppendTag(b, protowire.Number(i+1), protowire.BytesType)
			b = protowire.AppendString(b, value)
		}
	}
	return string(b)
}

func wrapMessage(encoded string) *emptypb.Empty {
	m := &emptypb.Empty{}
	m.ProtoReflect().SetUnknown([]byte(encoded))
	return m
}

// serveFUSEDevice is a device plugin, of API version v1beta1, for the resource that the example requests.
func (c cluster) serveFUSEDevice() {
	const dir = "/var/lib/kubelet/device-plugins/"
	responses := map[string]string{
		"Allocate": encodeFields(encodeFields("", "", encodeFields("/dev/fuse", "/dev/fuse", "rw"))),
	}
	for id := range 4 * ranks {
		responses["ListAndWatch"] += encodeFields(encodeFields(fmt.Sprint(id), "Healthy"))
	}
	server := grpc.NewServer(grpc.UnknownServiceHandler(func(_ any, stream grpc.ServerStream) error {
		method, _ := grpc.MethodFromServerStream(stream)
		err := stream.SendMsg(wrapMessage(responses[path.Base(method)]))
		if path.Base(method) == "ListAndWatch" {
			<-stream.Context().Done() // the end of this stream withdraws the devices
		}
		return err
	}))
	listener, err := net.Listen("unix", dir+"fuse")
	c.must(err)
	go func() { _ = server.Serve(listener) }()
	c.Cleanup(server.Stop)

	kubelet, err := grpc.NewClient("unix:"+dir+"kubelet.sock", grpc.WithTransportCredentials(insecure.NewCredentials()))
	c.must(err)
	defer kubelet.Close()
	request := wrapMessage(encodeFields("v1beta1", "fuse", "smarter-devices/fuse"))
	c.must(kubelet.Invoke(c.Context(), "/v1beta1.Registration/Register", request, &emptypb.Empty{}))
}
