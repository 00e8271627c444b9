package otlp

import (
	"bytes"

	collectorpb "go.opentelemetry.io/proto/otlp/collector/metrics/v1"
	"google.golang.org/protobuf/encoding/protojson"
	"google.golang.org/protobuf/encoding/protowire"
	"google.golang.org/protobuf/proto"
	"google.golang.org/protobuf/reflect/protoreflect"

	"github.com/benchfs/benchfs/internal/base/protobuf"
)

// maxMessageDepth bounds the decoder's recursion: three messages per level of a map attribute, plus
// the enclosing messages.
const maxMessageDepth = 3*maxDepth + 16

// Estimates of memory, in bytes.
const (
	messageBytes = 128 // per decoded message, which may take as few as two bytes on the wire
	bodyFactor   = 8   // strings and packed numbers, per byte of the body
	seriesBytes  = 320
	labelBytes   = 32
)

// decode reserves memory for a request and decodes it.
func (o Converter) decode(body []byte) (*collectorpb.ExportMetricsServiceRequest, error) {
	req := &collectorpb.ExportMetricsServiceRequest{}
	messages := 0
	unmarshal := proto.UnmarshalOptions{DiscardUnknown: true, RecursionLimit: maxMessageDepth}.Unmarshal
	if o.JSON {
		// OTLP writes trace and span IDs in hexadecimal, whereas protojson expects base64. They decode without an
		// error but to the wrong bytes, which is harmless because the conversion does not use them.
		unmarshal = protojson.UnmarshalOptions{DiscardUnknown: true, RecursionLimit: maxMessageDepth}.Unmarshal
		messages = bytes.Count(body, []byte("{"))
	} else {
		messages = countMessages(body, req.ProtoReflect().Descriptor(), 0)
	}
	if err := o.Reserve(messages*messageBytes + len(body)*bodyFactor); err != nil {
		return nil, err
	}
	return req, unmarshal(body, req)
}

// countMessages counts the messages in b up to the first error, which the decoder reports.
func countMessages(b []byte, kind protoreflect.MessageDescriptor, depth int) int {
	n := 1
	_ = protobuf.Walk(b, func(f protobuf.Field) error {
		if f.Wire != protowire.BytesType || depth > maxMessageDepth {
			return nil
		}
		if field := kind.Fields().ByNumber(f.Num); field != nil && field.Message() != nil {
			n += countMessages(f.Bytes, field.Message(), depth+1)
		}
		return nil
	})
	return n
}
