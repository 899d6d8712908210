// Spares the leader during a drain, as the Python client does (client/quiesce/client/routing.py).
package main

import (
	"context"
	"math"
	"slices"
	"strings"
	"sync"
	"time"

	"google.golang.org/grpc"

	quiesce "benchmarks/quiesce/v1"
)

const (
	readWindow       = 500 * time.Millisecond
	queuedRead       = 50 * time.Millisecond
	maxReadsInFlight = 0.5
	busyPeriod       = 2 * time.Second
	drainWaitMs      = 4000
)

type readRouter struct {
	members, followers *grpc.ClientConn
	lock               sync.Mutex
	isDrained          bool
	inFlight           float64
	updated, busyUntil time.Time
}

func newReadRouter(w workload) *readRouter {
	router := &readRouter{members: w.connect(w.members, healthyRoundRobin)}
	followers := slices.DeleteFunc(strings.Split(w.members, ","), func(address string) bool { return address == w.leader })
	if len(followers) > 1 {
		router.followers = w.connect(strings.Join(followers, ","), healthyRoundRobin)
		router.followers.Connect()
		go router.watchDrains(w.connect(w.leader, roundRobin))
	}
	return router
}

func (router *readRouter) watchDrains(leader *grpc.ClientConn) {
	request, members := &quiesce.WatchDrainRequest{WaitMs: drainWaitMs}, &quiesce.MemberList{}
	for {
		check(leader.Invoke(context.Background(), "/quiesce.v1.Node/WatchDrain", request, members))
		request.DrainedNodeId = members.DrainedNodeId
		router.lock.Lock()
		router.isDrained = members.DrainedNodeId != 0
		router.lock.Unlock()
	}
}

func (router *readRouter) get(ctx context.Context, request *quiesce.GetRequest, response *quiesce.GetResponse) error {
	began, connection := time.Now(), router.members
	router.lock.Lock()
	if router.isDrained && began.After(router.busyUntil) {
		connection = router.followers
	}
	router.lock.Unlock()

	err := connection.Invoke(ctx, "/quiesce.v1.Records/Get", request, response)

	router.lock.Lock()
	defer router.lock.Unlock()
	router.inFlight *= math.Exp(-time.Since(router.updated).Seconds() / readWindow.Seconds())
	router.inFlight += time.Since(began).Seconds() / readWindow.Seconds()
	router.updated = time.Now()
	if router.inFlight >= maxReadsInFlight || time.Since(began) >= queuedRead {
		router.busyUntil = router.updated.Add(busyPeriod)
	}
	return err
}
