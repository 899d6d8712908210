// SQL. Start `quiesce web --grpc 127.0.0.1:2481` first. Usage: go run ./query 127.0.0.1:2481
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
	"google.golang.org/grpc/metadata"

	quiesce "example.com/quiesce/v1"
)

func main() {
	ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
	defer cancel()
	// A cluster without users needs no token.
	ctx = metadata.AppendToOutgoingContext(ctx, "authorization", "Bearer "+os.Getenv("QUIESCE_TOKEN"))
	connection, err := grpc.NewClient(os.Args[1], grpc.WithTransportCredentials(insecure.NewCredentials()))
	check(err)
	query := quiesce.NewQueryClient(connection)

	for _, statement := range []string{
		"CREATE CLASS Planet",
		"INSERT INTO Planet (name, moons) VALUES ('Earth', 1), ('Mars', 2)",
	} {
		_, err = query.Command(ctx, &quiesce.CommandRequest{Database: "first", Statement: statement})
		check(err)
	}
	rows, err := query.Select(ctx, &quiesce.SelectRequest{
		Database:   "first",
		Statement:  "SELECT name, moons FROM Planet WHERE moons >= :least ORDER BY name",
		Parameters: []byte(`{"least": 1}`),
	})
	check(err)
	for {
		batch, err := rows.Recv()
		if errors.Is(err, io.EOF) {
			break
		}
		check(err)
		for _, row := range batch.Rows {
			fmt.Printf("%s\n", row.Body)
		}
	}
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}
