// The load generator of the benchmarks. It sends plain unary gRPC calls to Quiesce or etcd. dev/benchmarks/load.py runs it.
//
// With -in-flight it is a closed loop: it measures the highest rate, and prints one JSON object.
// With -rate it is an open loop: it runs until its standard input ends, and prints one line for each call.
package main

import (
	"context"
	"encoding/json"
	"flag"
	"fmt"
	"io"
	"log"
	"math/rand/v2"
	"os"
	"slices"
	"sync"
	"syscall"
	"time"
)

const callTimeout = 10 * time.Second

// A call sends one request, and checks its answer.
type call func(context.Context) error

func (c call) send() error {
	ctx, cancel := context.WithTimeout(context.Background(), callTimeout)
	defer cancel()
	return c(ctx)
}

// runClosedLoop keeps inFlight calls open. Calls that end during the warm-up count only in all_calls.
func runClosedLoop(c call, inFlight int, warmUp, duration time.Duration) {
	var (
		workers          sync.WaitGroup
		lock             sync.Mutex
		latencies        []time.Duration
		allCalls, failed int
		lastError        error
	)
	begin := time.Now().Add(warmUp)
	end := begin.Add(duration)
	for range inFlight {
		workers.Go(func() {
			for sent := time.Now(); sent.Before(end); sent = time.Now() {
				err := c.send()
				answered := time.Now()
				lock.Lock()
				allCalls++
				if err != nil {
					failed, lastError = failed+1, err
				} else if answered.After(begin) && answered.Before(end) {
					latencies = append(latencies, answered.Sub(sent))
				}
				lock.Unlock()
			}
		})
	}
	workers.Wait()
	// With more failures, the result would be the speed of refusals.
	if len(latencies) == 0 || failed*100 > allCalls {
		log.Fatalf("%d of %d calls failed, and %d succeeded in time. Last error: %v", failed, allCalls, len(latencies), lastError)
	}
	slices.Sort(latencies)
	check(json.NewEncoder(os.Stdout).Encode(map[string]float64{
		"calls_per_s": float64(len(latencies)) / duration.Seconds(),
		"p50_ms":      latencies[len(latencies)/2].Seconds() * 1e3,
		"p99_ms":      latencies[len(latencies)*99/100].Seconds() * 1e3,
		"all_calls":   float64(allCalls),
		"failed":      float64(failed),
		"processor_s": processorTime().Seconds(),
	}))
}

// runOpenLoop sends each call at its planned time, however long earlier answers take. The latency counts from this
// time, so a pause of the server shows in every call that was due during it. A line has the planned time and the
// latency in seconds, and whether the call succeeded.
func runOpenLoop(c call, rate float64) {
	ctx, stop := context.WithCancel(context.Background())
	go func() {
		io.Copy(io.Discard, os.Stdin)
		stop()
	}()
	var calls sync.WaitGroup
	for next := time.Now(); ctx.Err() == nil; {
		// Random gaps, because a fixed gap could keep step with a timer of the server.
		next = next.Add(time.Duration(rand.ExpFloat64() / rate * float64(time.Second)))
		due := next
		sleepUntil(due)
		calls.Go(func() {
			err := c.send()
			fmt.Printf("%.6f %.6f %t\n", float64(due.UnixMicro())/1e6, time.Since(due).Seconds(), err == nil)
			if err != nil {
				log.Print(err)
			}
		})
	}
	calls.Wait()
}

// sleepUntil is more exact than time.Sleep, which may add a millisecond. That would bring all ratios closer to 1.
func sleepUntil(due time.Time) {
	for left := time.Until(due); left > 0; left = time.Until(due) {
		pause := syscall.NsecToTimeval(left.Nanoseconds())
		syscall.Select(0, nil, nil, nil, &pause)
	}
}

func processorTime() time.Duration {
	var usage syscall.Rusage
	check(syscall.Getrusage(syscall.RUSAGE_SELF, &usage))
	return time.Duration(usage.Utime.Nano() + usage.Stime.Nano())
}

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func main() {
	var w workload
	flag.StringVar(&w.protocol, "protocol", "", "quiesce or etcd")
	flag.StringVar(&w.leader, "leader", "", "address for writes")
	flag.StringVar(&w.members, "members", "", "addresses for reads, separated by commas")
	flag.StringVar(&w.operation, "operation", "", "read, write or unique-write")
	flag.IntVar(&w.batch, "batch", 1, "records in each call")
	flag.Uint64Var(&w.records, "records", 1, "number of records that can be read")
	flag.UintVar(&w.recordCluster, "record-cluster", 0, "record cluster of these records in Quiesce")
	flag.StringVar(&w.words, "words", "", "words for the texts of new records")
	flag.StringVar(&w.ca, "ca", "", "file with the CA certificate; without it, TLS is off")
	flag.StringVar(&w.token, "token", "", "token that is sent with each call")
	inFlight := flag.Int("in-flight", 0, "closed loop: calls at the same time")
	duration := flag.Duration("duration", 3*time.Second, "closed loop: measured time")
	rate := flag.Float64("rate", 0, "open loop: calls per second")
	flag.Parse()

	build := map[string]func(workload) call{"quiesce": buildQuiesceCall, "etcd": buildEtcdCall}[w.protocol]
	isKnown := slices.Contains([]string{"read", "write", "unique-write"}, w.operation)
	if build == nil || !isKnown || (*rate > 0) == (*inFlight > 0) {
		log.Fatal("need -protocol, -operation, and either -in-flight or -rate; see -help")
	}
	c := build(w)
	// The first call opens the connection.
	check(c.send())
	if *rate > 0 {
		runOpenLoop(c, *rate)
	} else {
		runClosedLoop(c, *inFlight, *duration/5, *duration)
	}
}
