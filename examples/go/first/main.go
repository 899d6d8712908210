// The first program. Usage: go run ./first 127.0.0.1:7101
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"time"

	quiesce "example.com/quiesce/v1"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials/insecure"
)

func main() {
	ctx, cancel := context.WithTimeout(context.Background(), 10*time.Second)
	defer cancel()

	// Any node accepts changes, and forwards them to the leader.
	node, err := grpc.NewClient(os.Args[1], grpc.WithTransportCredentials(insecure.NewCredentials()))
	check(err)

	databases := quiesce.NewDatabasesClient(node)
	_, err = databases.Create(ctx, &quiesce.CreateDatabaseRequest{Name: "first"})
	check(err)
	person := &quiesce.SchemaChange_CreateClass{CreateClass: &quiesce.ClassDefinition{Name: "Person"}}
	changes := []*quiesce.SchemaChange{{Change: person}}
	_, err = databases.AlterSchema(ctx, &quiesce.AlterSchemaRequest{Database: "first", Changes: changes})
	check(err)

	records := quiesce.NewRecordsClient(node)
	class, document := &quiesce.Create_ClassName{ClassName: "Person"}, quiesce.RecordKind_RECORD_KIND_DOCUMENT
	ada := &quiesce.Create{Place: class, Kind: document, Body: []byte(`{"@class": "Person", "name": "Ada"}`)}
	operations := []*quiesce.Operation{{Operation: &quiesce.Operation_Create{Create: ada}}}
	written, err := records.Write(ctx, &quiesce.WriteRequest{Database: "first", Operations: operations})
	check(err)
	id := &quiesce.RecordId{Cluster: written.Written[0].Cluster, Position: written.Written[0].Position}
	found, err := records.Get(ctx, &quiesce.GetRequest{Database: "first", Ids: []*quiesce.RecordId{id}})
	check(err)
	fmt.Printf("#%d:%d %s\n", id.Cluster, id.Position, found.Records[0].Body)
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
