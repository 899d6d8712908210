// Many records in one call. Run ./first before. Usage: go run ./batch 127.0.0.1:7101
package main

import (
	"context"
	"errors"
	"fmt"
	"io"
	"log"
	"os"
	"time"

	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"

	quiesce "example.com/quiesce/v1"
)

func main() {
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	records := quiesce.NewRecordsClient(connect(os.Args[1]))
	writeAndRead(ctx, records)
	combine(ctx, records)
}

// writeAndRead writes 100 records as one transaction, and reads them with one call.
func writeAndRead(ctx context.Context, records quiesce.RecordsClient) {
	write := &quiesce.WriteRequest{Database: "first"}
	for number := range 100 {
		write.Operations = append(write.Operations, create("Person", number))
	}
	written, err := records.Write(ctx, write)
	check(err)

	get := &quiesce.GetRequest{Database: "first"}
	for _, record := range written.Written {
		get.Ids = append(get.Ids, &quiesce.RecordId{Cluster: record.Cluster, Position: record.Position})
	}
	found, err := records.Get(ctx, get)
	check(err)
	fmt.Println("read:", len(found.Records))
}

// combine sends independent writes in one call. Each succeeds or fails by itself.
func combine(ctx context.Context, records quiesce.RecordsClient) {
	request := &quiesce.CombineRequest{}
	for number, class := range []string{"Person", "Unicorn", "Person"} {
		write := &quiesce.WriteRequest{Database: "first", Operations: []*quiesce.Operation{create(class, number)}}
		part := &quiesce.CombineRequest_Part{Request: &quiesce.CombineRequest_Part_Write{Write: write}}
		request.Parts = append(request.Parts, part)
	}
	stream, err := records.Combine(ctx, request)
	check(err)
	outcomes := make([]string, len(request.Parts))
	for {
		response, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			break
		}
		check(err)
		for _, part := range response.Parts { // The answers come in any order.
			outcomes[part.Place] = "written"
			if failure := part.GetError(); failure != nil {
				outcomes[part.Place] = failure.Reason
			}
		}
	}
	fmt.Println("combined:", outcomes)
}

func create(class string, number int) *quiesce.Operation {
	return &quiesce.Operation{Operation: &quiesce.Operation_Create{Create: &quiesce.Create{
		Place: &quiesce.Create_ClassName{ClassName: class},
		Kind:  quiesce.RecordKind_RECORD_KIND_DOCUMENT,
		Body:  fmt.Appendf(nil, `{"@class": %q, "number": %d}`, class, number),
	}}}
}

func connect(address string) *grpc.ClientConn {
	connection, err := grpc.NewClient(address, grpc.WithTransportCredentials(insecure.NewCredentials()))
	check(err)
	return connection
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
