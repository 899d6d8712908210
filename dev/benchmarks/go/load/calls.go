// The same calls for both systems. Writes go to the leader. Reads are linearizable, and go to all members in turn.
package main

import (
	"context"
	"fmt"
	"math/rand/v2"
	"strings"
	"sync/atomic"
	"time"

	etcd "go.etcd.io/etcd/api/v3/etcdserverpb"
	"google.golang.org/grpc"
	"google.golang.org/grpc/credentials"
	"google.golang.org/grpc/credentials/insecure"
	_ "google.golang.org/grpc/health" // Turns on healthCheckConfig.
	"google.golang.org/grpc/resolver"
	"google.golang.org/grpc/resolver/manual"

	quiesce "benchmarks/quiesce/v1"
)

// As in dev/benchmarks/records.py.
const (
	database     = "bench"
	plainClass   = "Item"
	indexedClass = "Keyed"
	keyFormat    = "bench/%012d"
	recordBytes  = 300
)

// The certificates of both systems are valid for this name.
const serverName = "quiesce"

const (
	roundRobin = `{"loadBalancingConfig": [{"round_robin": {}}]}`
	// As docs/guide/proxies.md recommends. It avoids a drained node.
	healthyRoundRobin = `{"loadBalancingConfig": [{"round_robin": {}}], "healthCheckConfig": {"serviceName": "quiesce.v1.Records"}}`
)

type workload struct {
	protocol, leader, members, operation, words string
	ca, token                                   string
	batch                                       int
	records                                     uint64
	recordCluster                               uint
}

// tokenMetadata is sent with each call.
type tokenMetadata map[string]string

func (m tokenMetadata) GetRequestMetadata(context.Context, ...string) (map[string]string, error) {
	return m, nil
}

func (tokenMetadata) RequireTransportSecurity() bool { return true }

func (w workload) securityOptions() []grpc.DialOption {
	if w.ca == "" {
		return []grpc.DialOption{grpc.WithTransportCredentials(insecure.NewCredentials())}
	}
	transport, err := credentials.NewClientTLSFromFile(w.ca, serverName)
	check(err)
	token := tokenMetadata{"authorization": "Bearer " + w.token}
	if w.protocol == "etcd" {
		token = tokenMetadata{"token": w.token}
	}
	return []grpc.DialOption{grpc.WithTransportCredentials(transport), grpc.WithPerRPCCredentials(token)}
}

func (w workload) connect(addresses, serviceConfig string) *grpc.ClientConn {
	var state resolver.State
	for address := range strings.SplitSeq(addresses, ",") {
		state.Addresses = append(state.Addresses, resolver.Address{Addr: address})
	}
	members := manual.NewBuilderWithScheme("members")
	members.InitialState(state)
	options := append(w.securityOptions(), grpc.WithResolvers(members), grpc.WithDefaultServiceConfig(serviceConfig))
	connection, err := grpc.NewClient("members:///"+serverName, options...)
	check(err)
	return connection
}

// newRecordSource returns the class of new records, and a function that returns the number and the body of the next one.
// Numbers ascend, like the positions of Quiesce. Unique keys are random, like names.
func newRecordSource(w workload) (class string, next func() (uint64, []byte)) {
	words, texts := strings.Fields(w.words), make([]string, 8192)
	for i := range texts {
		for len(texts[i]) < recordBytes {
			texts[i] += words[rand.IntN(len(words))] + " "
		}
	}
	var last atomic.Uint64
	// Above the numbers of earlier runs.
	last.Store(uint64(time.Now().UnixMicro()))
	class, nextNumber := plainClass, func() uint64 { return last.Add(1) }
	if w.operation == "unique-write" {
		class, nextNumber = indexedClass, func() uint64 { return rand.Uint64N(1 << 62) }
	}
	return class, func() (uint64, []byte) {
		number := nextNumber()
		body := fmt.Appendf(make([]byte, 0, recordBytes), `{"@class":"%s","number":%d,"text":"`, class, number)
		body = append(body, texts[number%uint64(len(texts))][:recordBytes-len(body)-2]...)
		return number, append(body, `"}`...)
	}
}

// chooseRecords returns different random numbers of stored records.
func chooseRecords(w workload) []uint64 {
	numbers, share := make([]uint64, w.batch), w.records/uint64(w.batch)
	for i := range numbers {
		numbers[i] = uint64(i)*share + rand.Uint64N(share)
	}
	return numbers
}

func checkCount(err error, count, expected int) error {
	if err == nil && count != expected {
		return fmt.Errorf("the answer has %d records, not %d", count, expected)
	}
	return err
}

func buildQuiesceCall(w workload) call {
	if w.operation == "read" {
		members := w.connect(w.members, healthyRoundRobin)
		return func(ctx context.Context) error {
			request, response := &quiesce.GetRequest{Database: database}, &quiesce.GetResponse{}
			for _, position := range chooseRecords(w) {
				request.Ids = append(request.Ids, &quiesce.RecordId{Cluster: uint32(w.recordCluster), Position: position})
			}
			err := members.Invoke(ctx, "/quiesce.v1.Records/Get", request, response)
			return checkCount(err, len(response.Records), w.batch)
		}
	}
	leader := w.connect(w.leader, roundRobin)
	class, nextRecord := newRecordSource(w)
	place := &quiesce.Create_ClassName{ClassName: class}
	return func(ctx context.Context) error {
		request, response := &quiesce.WriteRequest{Database: database}, &quiesce.WriteResponse{}
		for range w.batch {
			_, body := nextRecord()
			create := &quiesce.Create{Place: place, Kind: quiesce.RecordKind_RECORD_KIND_DOCUMENT, Body: body}
			request.Operations = append(request.Operations, &quiesce.Operation{Operation: &quiesce.Operation_Create{Create: create}})
		}
		err := leader.Invoke(ctx, "/quiesce.v1.Records/Write", request, response)
		return checkCount(err, len(response.Written), w.batch)
	}
}

func buildEtcdCall(w workload) call {
	if w.operation == "read" {
		return buildEtcdRead(w)
	}
	leader := etcd.NewKVClient(w.connect(w.leader, roundRobin))
	_, nextRecord := newRecordSource(w)
	return func(ctx context.Context) error {
		request := &etcd.TxnRequest{}
		for range w.batch {
			number, body := nextRecord()
			put := &etcd.PutRequest{Key: fmt.Appendf(nil, keyFormat, number), Value: body}
			request.Success = append(request.Success, &etcd.RequestOp{Request: &etcd.RequestOp_RequestPut{RequestPut: put}})
			if w.operation == "unique-write" {
				// etcd has no indexes. Its closest equivalent is the condition that the key does not exist.
				absent := &etcd.Compare{Key: put.Key, Target: etcd.Compare_CREATE, TargetUnion: &etcd.Compare_CreateRevision{}}
				request.Compare = append(request.Compare, absent)
			}
		}
		if w.batch == 1 && len(request.Compare) == 0 {
			_, err := leader.Put(ctx, request.Success[0].GetRequestPut())
			return err
		}
		response, err := leader.Txn(ctx, request)
		return checkCount(err, len(response.GetResponses()), w.batch)
	}
}

func buildEtcdRead(w workload) call {
	members := etcd.NewKVClient(w.connect(w.members, roundRobin))
	return func(ctx context.Context) error {
		request := &etcd.TxnRequest{}
		for _, number := range chooseRecords(w) {
			get := &etcd.RangeRequest{Key: fmt.Appendf(nil, keyFormat, number)}
			request.Success = append(request.Success, &etcd.RequestOp{Request: &etcd.RequestOp_RequestRange{RequestRange: get}})
		}
		if w.batch == 1 {
			response, err := members.Range(ctx, request.Success[0].GetRequestRange())
			return checkCount(err, len(response.GetKvs()), 1)
		}
		response, err := members.Txn(ctx, request)
		count := 0
		for _, part := range response.GetResponses() {
			count += len(part.GetResponseRange().GetKvs())
		}
		return checkCount(err, count, w.batch)
	}
}
