// The essential calls of Quiesce. They work while nodes fail. docs/guide/grpc.md explains the program.
//
// Usage: go run ./essentials NODES COORDINATOR
// For example: go run ./essentials 127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103 127.0.0.1:7100
package main

import (
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"io"
	"log"
	"os"
	"slices"
	"strings"
	"time"

	"google.golang.org/genproto/googleapis/rpc/errdetails"
	"google.golang.org/grpc"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/credentials/insecure"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"

	quiesce "example.com/quiesce/v1"
)

// connect returns a connection. It is opened by the first call.
func connect(address string) *grpc.ClientConn {
	connection, err := grpc.NewClient(address, grpc.WithTransportCredentials(insecure.NewCredentials()))
	if err != nil {
		log.Fatal(err) // The address is malformed.
	}
	return connection
}

// errorInfo returns the typed error of a failed call, or nil if there is none.
func errorInfo(err error) *errdetails.ErrorInfo {
	for _, detail := range status.Convert(err).Details() {
		if info, ok := detail.(*errdetails.ErrorInfo); ok && info.Domain == "quiesce" {
			return info
		}
	}
	return nil
}

// isFinal returns whether an error answers the request for good. Otherwise the same request may succeed later, or at
// another address, or its outcome is unknown.
func isFinal(err error) bool {
	if code := status.Code(err); code == codes.Unknown || code == codes.DeadlineExceeded {
		return false
	}
	info := errorInfo(err)
	return info != nil && info.Metadata["retryable"] != "true"
}

// repeat calls attempt until it succeeds, fails with a final error, or ctx ends. It must be safe to call it again.
func repeat(ctx context.Context, attempt func() error) error {
	for {
		err := attempt()
		if err == nil || isFinal(err) {
			return err
		}
		select {
		case <-ctx.Done():
			return fmt.Errorf("no answer in time: %w", err)
		case <-time.After(100 * time.Millisecond):
		}
	}
}

// A cluster sends calls to one of its nodes. Any node will do, because it forwards writes to the leader.
type cluster struct {
	nodes   []*grpc.ClientConn
	current int
	id      string
}

// connectCluster connects to the nodes, and asks for the cluster id. A restore creates a cluster with another id, so
// calls then fail with WRONG_CLUSTER instead of silently returning older data.
func connectCluster(ctx context.Context, addresses string) (*cluster, error) {
	c := &cluster{}
	for address := range strings.SplitSeq(addresses, ",") {
		c.nodes = append(c.nodes, connect(address))
	}
	err := c.call(ctx, func(ctx context.Context, node *grpc.ClientConn) error {
		members, err := quiesce.NewNodeClient(node).ListMembers(ctx, &quiesce.ListMembersRequest{})
		c.id = members.GetClusterId()
		return err
	})
	return c, err
}

// call runs f with a connection to a node. If there is no answer, it repeats f with the next node.
func (c *cluster) call(ctx context.Context, f func(context.Context, *grpc.ClientConn) error) error {
	if c.id != "" {
		ctx = metadata.AppendToOutgoingContext(ctx, "quiesce-cluster-id", c.id)
	}
	return repeat(ctx, func() error {
		// A node that is suspended never answers.
		ctx, cancel := context.WithTimeout(ctx, 5*time.Second)
		defer cancel()
		err := f(ctx, c.nodes[c.current])
		if err != nil && !isFinal(err) {
			c.current = (c.current + 1) % len(c.nodes)
		}
		return err
	})
}

// A session numbers its writes. The cluster applies each number once, however often the write is sent.
type session struct {
	cluster  *cluster
	id       uint64
	sequence uint64
}

func openSession(ctx context.Context, c *cluster) (*session, error) {
	s := &session{cluster: c}
	err := c.call(ctx, func(ctx context.Context, node *grpc.ClientConn) error {
		opened, err := quiesce.NewRecordsClient(node).OpenSession(ctx, &quiesce.OpenSessionRequest{Client: "essentials"})
		s.id = opened.GetSessionId()
		return err
	})
	return s, err
}

// write applies the operations exactly once: all of them, or none. If ctx ends before there is an answer, the outcome
// is unknown, and this session must not be used again.
func (s *session) write(ctx context.Context, database string, operations ...*quiesce.Operation) error {
	s.sequence++
	request := &quiesce.WriteRequest{
		Database:            database,
		Operations:          operations,
		SessionId:           s.id,
		Sequence:            s.sequence,
		AcknowledgedThrough: s.sequence - 1,
	}
	return s.cluster.call(ctx, func(ctx context.Context, node *grpc.ClientConn) error {
		_, err := quiesce.NewRecordsClient(node).Write(ctx, request)
		return err
	})
}

// createPeople creates a database with a class and a unique index, unless they exist.
func createPeople(ctx context.Context, c *cluster, database string) error {
	index := &quiesce.IndexDefinition{
		Name:      "Person.name",
		Type:      "UNIQUE",
		ClassName: "Person",
		Fields:    []*quiesce.IndexField{{Name: "name", KeyType: "STRING"}},
	}
	changes := []*quiesce.SchemaChange{
		{Change: &quiesce.SchemaChange_CreateClass{CreateClass: &quiesce.ClassDefinition{Name: "Person"}}},
		{Change: &quiesce.SchemaChange_CreateIndex{CreateIndex: index}},
	}
	return c.call(ctx, func(ctx context.Context, node *grpc.ClientConn) error {
		databases := quiesce.NewDatabasesClient(node)
		// With a request id, the call returns the database if it was created by an earlier attempt.
		created, err := databases.Create(ctx, &quiesce.CreateDatabaseRequest{Name: database, RequestId: "people-1"})
		isPerson := func(class *quiesce.ClassDefinition) bool { return class.Name == "Person" }
		if err != nil || slices.ContainsFunc(created.Classes, isPerson) {
			return err
		}
		_, err = databases.AlterSchema(ctx, &quiesce.AlterSchemaRequest{Database: database, Changes: changes})
		return err
	})
}

// person returns the operation that creates a record. Its body is JSON.
func person(name string, born int) *quiesce.Operation {
	body, _ := json.Marshal(map[string]any{"@class": "Person", "name": name, "born": born})
	return &quiesce.Operation{Operation: &quiesce.Operation_Create{Create: &quiesce.Create{
		Place: &quiesce.Create_ClassName{ClassName: "Person"},
		Kind:  quiesce.RecordKind_RECORD_KIND_DOCUMENT,
		Body:  body,
	}}}
}

// find returns the records with a key of an index.
func find(ctx context.Context, c *cluster, database, name string) (records []*quiesce.Record, err error) {
	key, _ := json.Marshal([]string{name}) // One value for each field of the index.
	request := &quiesce.LookupRequest{Database: database, IndexName: "Person.name", Keys: [][]byte{key}}
	err = c.call(ctx, func(ctx context.Context, node *grpc.ClientConn) error {
		found, err := quiesce.NewRecordsClient(node).Lookup(ctx, request)
		if err == nil {
			records = found.Matches[0].Records
		}
		return err
	})
	return records, err
}

// scan returns all records of a class. They are of the same moment.
func scan(ctx context.Context, c *cluster, database, class string) (records []*quiesce.Record, err error) {
	request := &quiesce.ScanRequest{Database: database, Target: &quiesce.ScanRequest_ClassName{ClassName: class}}
	err = c.call(ctx, func(ctx context.Context, node *grpc.ClientConn) error {
		records = nil // An earlier attempt may have stopped in the middle.
		stream, err := quiesce.NewRecordsClient(node).Scan(ctx, request)
		for err == nil {
			var response *quiesce.ScanResponse
			response, err = stream.Recv()
			records = append(records, response.GetRecords()...)
		}
		if errors.Is(err, io.EOF) {
			return nil
		}
		return err
	})
	return records, err
}

// backUp makes a backup. It calls show for each step of the job, and returns the last state of the job.
func backUp(
	ctx context.Context, coordinator quiesce.BackupsClient, show func(*quiesce.JobProgress),
) (job *quiesce.Job, err error) {
	// With a request id, a repeated request follows the job that the first one started.
	request := &quiesce.CreateBackupRequest{RequestId: fmt.Sprintf("essentials-%d", time.Now().UnixNano())}
	err = repeat(ctx, func() error {
		stream, err := coordinator.Create(ctx, request)
		for err == nil {
			var progress *quiesce.JobProgress
			if progress, err = stream.Recv(); err == nil {
				job = progress.Job
				show(progress)
			}
		}
		if errors.Is(err, io.EOF) {
			return nil
		}
		return err
	})
	return job, err
}

func main() {
	if len(os.Args) != 3 {
		log.Fatal("usage: go run ./essentials NODES COORDINATOR")
	}
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	people, err := connectCluster(ctx, os.Args[1])
	if err != nil {
		log.Fatal(err)
	}
	if err := run(ctx, people, connect(os.Args[2])); err != nil {
		log.Fatal(err)
	}
}

func run(ctx context.Context, people *cluster, connection grpc.ClientConnInterface) error {
	coordinator, jobs := quiesce.NewBackupsClient(connection), quiesce.NewJobsClient(connection)
	if err := createPeople(ctx, people, "people"); err != nil {
		return err
	}
	writer, err := openSession(ctx, people)
	if err != nil {
		return err
	}
	for year := 1801; year <= 2000; year++ {
		if err := writer.write(ctx, "people", person(fmt.Sprintf("Ada %d", year), year)); err != nil {
			return err
		}
		fmt.Println("written:", year)
	}
	err = writer.write(ctx, "people", person("Ada 1815", 1815))
	if info := errorInfo(err); info != nil {
		fmt.Printf("refused: %s, key %s\n", info.Reason, info.Metadata["key"])
	}

	found, err := find(ctx, people, "people", "Ada 1815")
	if err != nil {
		return err
	}
	for _, record := range found {
		fmt.Printf("found: %s\n", record.Body)
	}
	all, err := scan(ctx, people, "people", "Person")
	if err != nil {
		return err
	}
	fmt.Println("records:", len(all))

	job, err := backUp(ctx, coordinator, func(progress *quiesce.JobProgress) {
		fmt.Printf("backup: %s, %d pages\n", progress.Step, progress.GetProgress().GetDone())
	})
	if err != nil {
		return err
	}
	fmt.Println("snapshot:", job.SnapshotId)

	_, err = backUp(ctx, coordinator, func(progress *quiesce.JobProgress) {
		if progress.GetJob().GetState() == quiesce.JobState_JOB_STATE_RUNNING {
			jobs.Cancel(ctx, &quiesce.JobRequest{JobId: progress.JobId})
		}
	})
	if info := errorInfo(err); info != nil {
		fmt.Println("second backup:", info.Reason)
	}
	return nil
}
