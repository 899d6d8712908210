// Takes a snapshot, with TLS and a token. Usage: QUIESCE_TOKEN=… go run ./backup ca.crt 127.0.0.1:7100
package main

import (
	"context"
	"crypto/rand"
	"errors"
	"fmt"
	"io"
	"log"
	"os"
	"time"

	quiesce "example.com/quiesce/v1"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

const attempts = 5

func main() {
	if len(os.Args) != 3 {
		log.Fatal("usage: QUIESCE_TOKEN=… go run ./backup CA_FILE COORDINATOR")
	}
	tls, err := credentials.NewClientTLSFromFile(os.Args[1], "")
	if err != nil {
		log.Fatal(err)
	}
	connection, err := grpc.NewClient(os.Args[2], grpc.WithTransportCredentials(tls))
	if err != nil {
		log.Fatal(err)
	}
	defer connection.Close()
	backups := quiesce.NewBackupsClient(connection)

	ctx, cancel := context.WithTimeout(context.Background(), 6*time.Hour)
	defer cancel()
	ctx = metadata.AppendToOutgoingContext(ctx, "authorization", "Bearer "+os.Getenv("QUIESCE_TOKEN"))

	// Without a Policy in the request, the snapshot is kept until you delete it, and is not copied.
	// All attempts have the same request id, so they start one backup at most.
	runID := rand.Text()
	request := &quiesce.CreateBackupRequest{Label: "run-" + runID, RequestId: runID}
	job, err := backUp(ctx, backups, request)
	for attempt := 1; attempt < attempts && status.Code(err) == codes.Unavailable; attempt++ {
		time.Sleep(5 * time.Second)
		job, err = backUp(ctx, backups, request)
	}
	if err != nil {
		log.Fatal(err)
	}
	fmt.Println("snapshot:", job.SnapshotId)
}

// backUp starts a backup, prints its progress, and returns the job if it succeeds.
func backUp(ctx context.Context, backups quiesce.BackupsClient, request *quiesce.CreateBackupRequest) (*quiesce.Job, error) {
	stream, err := backups.Create(ctx, request)
	if err != nil {
		return nil, err
	}
	var job *quiesce.Job
	for {
		update, err := stream.Recv()
		if errors.Is(err, io.EOF) {
			return job, nil
		}
		if err != nil {
			return nil, err
		}
		if update.Progress != nil {
			fmt.Printf("%s: %d %%\n", update.Step, update.Progress.Percent)
		}
		// The last message contains the job.
		job = update.Job
	}
}
