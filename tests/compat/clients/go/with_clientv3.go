// What programs do with etcd's own Go client, clientv3 on grpc-go. It tells its stories as ../telling.py describes:
//
//	with_clientv3 STORY PREFIX HOST:PORT...
package main

import (
	"context"
	"fmt"
	"io"
	"os"
	"strconv"
	"strings"
	"sync"
	"time"

	"go.etcd.io/etcd/clientv3"
	"go.etcd.io/etcd/clientv3/concurrency"
	"go.etcd.io/etcd/etcdserver/api/v3lock/v3lockpb"
	"go.etcd.io/etcd/etcdserver/api/v3rpc/rpctypes"
	pb "go.etcd.io/etcd/etcdserver/etcdserverpb"
	"google.golang.org/grpc/codes"
	"google.golang.org/grpc/metadata"
	"google.golang.org/grpc/status"
)

var (
	ctx    context.Context
	prefix string
	config clientv3.Config
	client *clientv3.Client
)

func succeed(err error) {
	if err != nil {
		panic(err)
	}
}

func must[T any](value T, err error) T {
	succeed(err)
	return value
}

func errorOf[T any](_ T, err error) error { return err }

func equal(got, want any) {
	if got != want {
		panic(fmt.Sprintf("got %.300v, want %.300v", fmt.Sprint(got), fmt.Sprint(want)))
	}
}

func value(key string) string { return string(must(client.Get(ctx, key)).Kvs[0].Value) }

func count(start string) int {
	return int(must(client.Get(ctx, start, clientv3.WithPrefix(), clientv3.WithCountOnly())).Count)
}

func waitForCount(start string, want int) {
	for count(start) != want {
		time.Sleep(20 * time.Millisecond)
	}
}

func inParallel(callers int, call func(number int)) {
	var group sync.WaitGroup
	group.Add(callers)
	for number := 0; number < callers; number++ {
		go func(number int) {
			call(number)
			group.Done()
		}(number)
	}
	group.Wait()
}

// watch returns when the server has confirmed the watch.
func watch(ctx context.Context, client *clientv3.Client, start string) clientv3.WatchChan {
	answers := client.Watch(ctx, start, clientv3.WithPrefix(), clientv3.WithCreatedNotify())
	equal((<-answers).Created, true)
	return answers
}

func take(answers clientv3.WatchChan, wanted int) (events []*clientv3.Event) {
	for len(events) < wanted {
		answer, open := <-answers
		succeed(answer.Err())
		equal(open, true)
		events = append(events, answer.Events...)
	}
	equal(len(events), wanted)
	return events
}

func waitForEndOfInput() {
	fmt.Println("ready")
	must(io.ReadAll(os.Stdin))
}

func calls() {
	key := prefix + "k"
	first := must(client.Put(ctx, key, "é")).Header.Revision
	unchanged := clientv3.Compare(clientv3.ModRevision(key), "=", first)
	for _, want := range []bool{true, false} {
		equal(must(client.Txn(ctx).If(unchanged).Then(clientv3.OpPut(key, "0")).Commit()).Succeeded, want)
	}
	equal(string(must(client.Get(ctx, key, clientv3.WithRev(first))).Kvs[0].Value), "é")
	inParallel(10, func(int) {
		must(concurrency.NewSTM(client, func(stm concurrency.STM) error {
			stm.Put(key, strconv.Itoa(must(strconv.Atoi(stm.Get(key)))+1))
			return nil
		}))
	})
	equal(value(key), "10")
	succeed(client.Sync(ctx))
	equal(len(client.Endpoints()), len(config.Endpoints))
	equal(must(client.Delete(ctx, key)).Deleted, int64(1))
}

func streams() {
	answers := watch(ctx, client, prefix+"w/")
	lease := must(client.Grant(ctx, 60)).ID
	equal((<-must(client.KeepAlive(ctx, lease))).TTL, int64(60))
	inParallel(100, func(n int) { must(client.Put(ctx, fmt.Sprint(prefix, "w/", n), "", clientv3.WithLease(lease))) })
	var revision int64
	for _, event := range take(answers, 100) {
		equal(event.Kv.ModRevision > revision, true)
		revision = event.Kv.ModRevision
	}
	must(client.Revoke(ctx, lease))
	for _, event := range take(answers, 100) {
		equal(event.Type, clientv3.EventTypeDelete)
	}

	// A stream that the client has half-closed still delivers.
	stream := must(pb.NewWatchClient(client.ActiveConnection()).Watch(ctx))
	create := &pb.WatchRequest_CreateRequest{CreateRequest: &pb.WatchCreateRequest{Key: []byte(prefix)}}
	succeed(stream.Send(&pb.WatchRequest{RequestUnion: create}))
	succeed(stream.CloseSend())
	equal(must(stream.Recv()).Created, true)
	must(client.Put(ctx, prefix, "late"))
	equal(string(must(stream.Recv()).Events[0].Kv.Value), "late")
}

func coordination() {
	key := prefix + "count"
	must(client.Put(ctx, key, ""))
	inParallel(5, func(int) {
		session := must(concurrency.NewSession(client))
		succeed(concurrency.NewMutex(session, prefix+"mutex").Lock(ctx))
		must(client.Put(ctx, key, value(key)+"x"))
		succeed(session.Close())
	})
	equal(value(key), "xxxxx")

	one, two := must(concurrency.NewSession(client)), must(concurrency.NewSession(client))
	first, second := concurrency.NewElection(one, prefix+"e"), concurrency.NewElection(two, prefix+"e")
	succeed(first.Campaign(ctx, "first"))
	leaders := first.Observe(ctx)
	elected := make(chan error)
	go func() { elected <- second.Campaign(ctx, "second") }()
	waitForCount(prefix+"e/", 2)
	equal(string((<-leaders).Kvs[0].Value), "first")
	succeed(one.Close())
	succeed(<-elected)
	equal(string((<-leaders).Kvs[0].Value), "second")
	succeed(two.Close())
}

// A waiter for a lock has a key. When that key goes, the server has seen the end of the call.
func cancellation() {
	name := prefix + "lock"
	holder, waiter := must(client.Grant(ctx, 600)).ID, must(client.Grant(ctx, 600)).ID
	lock := func(ctx context.Context, client *clientv3.Client, lease clientv3.LeaseID) codes.Code {
		request := &v3lockpb.LockRequest{Name: []byte(name), Lease: int64(lease)}
		return status.Code(errorOf(v3lockpb.NewLockClient(client.ActiveConnection()).Lock(ctx, request)))
	}
	equal(lock(ctx, client, holder), codes.OK)

	cancellable, cancel := context.WithCancel(ctx)
	kept, dropped := watch(ctx, client, prefix+"k"), watch(cancellable, client, prefix+"k")
	ended := make(chan codes.Code)
	whileWaiting := func(end func()) {
		waitForCount(name, 2)
		time.Sleep(time.Second) // etcd keeps the key of a call that ends before its own node has applied the key
		end()
		equal(<-ended == codes.OK, false)
		waitForCount(name, 1)
	}
	go func() { ended <- lock(cancellable, client, waiter) }()
	whileWaiting(cancel)
	for range dropped {
	}

	closing := must(clientv3.New(config))
	go func() { ended <- lock(ctx, closing, waiter) }()
	whileWaiting(func() { closing.Close() })

	must(client.Put(ctx, prefix+"k", "still there"))
	take(kept, 1)
	must(client.Revoke(ctx, holder))
	must(client.Revoke(ctx, waiter))
}

func largeMessages() {
	large := strings.Repeat("0123456789", 140_000)
	answers := watch(ctx, client, prefix)
	for number := 0; number < 4; number++ {
		must(client.Put(ctx, fmt.Sprint(prefix, number), large))
		equal(string(take(answers, 1)[0].Kv.Value), large)
	}
	found := must(client.Get(ctx, prefix, clientv3.WithPrefix())).Kvs // more than gRPC's usual 4 MiB
	equal(len(found), 4)
	equal(string(found[3].Value), large)
	equal(errorOf(client.Put(ctx, prefix, large+large[:200_000])), rpctypes.ErrRequestTooLarge)
	equal(status.Code(errorOf(client.Put(ctx, prefix, strings.Repeat(large, 5)))), codes.ResourceExhausted)
	equal(must(client.Delete(ctx, prefix, clientv3.WithPrefix())).Deleted, int64(4))
}

// clientv3 makes these values from the text of a status, so they are equal only if the text is etcd's.
func errors() {
	equal(errorOf(client.Put(ctx, "", "v")), rpctypes.ErrEmptyKey)
	equal(errorOf(client.Put(ctx, prefix, "v", clientv3.WithLease(77))), rpctypes.ErrLeaseNotFound)
	equal(errorOf(client.KeepAliveOnce(ctx, 77)), rpctypes.ErrLeaseNotFound)
	equal(errorOf(client.Get(ctx, prefix, clientv3.WithRev(1<<40))), rpctypes.ErrFutureRev)
	put := clientv3.OpPut(prefix, "v")
	equal(errorOf(client.Txn(ctx).Then(put, put).Commit()), rpctypes.ErrDuplicateKey)
	unknown := client.ActiveConnection().Invoke(ctx, "/etcdserverpb.KV/Nothing", &pb.PutRequest{}, &pb.PutResponse{})
	equal(status.Code(unknown), codes.Unimplemented)
}

// The headers are longer than a frame, so they take CONTINUATION frames.
func withMetadata() {
	marked := metadata.AppendToOutgoingContext(
		clientv3.WithRequireLeader(ctx), "trace-bin", "\x00\xff", "baggage", strings.Repeat("~", 20_000))
	answers := watch(marked, client, prefix)
	must(client.Put(marked, prefix, "v"))
	take(answers, 1)
}

// The test stops the only node that the client knows, writes PREFIX at another one, and starts the node again.
func shutdown() {
	answers := watch(ctx, client, prefix)
	waitForEndOfInput()
	equal(string(take(answers, 1)[0].Kv.Value), "meanwhile")
	must(client.Put(ctx, prefix, "after"))
	equal(string(take(answers, 1)[0].Kv.Value), "after")
}

// The user has rights for PREFIX alone.
func refusals() {
	equal(errorOf(client.Put(ctx, "forbidden", "v")), rpctypes.ErrPermissionDenied)
	answer := <-client.Watch(ctx, "forbidden")
	equal(strings.Contains(fmt.Sprint(answer.Err()), "etcdserver: permission denied"), true)
	config.Password = "wrong"
	equal(errorOf(clientv3.New(config)), rpctypes.ErrAuthFailed)
	config.Username, config.Password = "", ""
	equal(errorOf(must(clientv3.New(config)).Get(ctx, prefix)), rpctypes.ErrUserEmpty)
}

// The test makes the token invalid while the client waits.
func newToken() {
	must(client.Put(ctx, prefix, "before"))
	waitForEndOfInput()
	must(client.Put(ctx, prefix, "after"))
	equal(value(prefix), "after")
}

func main() {
	stories := map[string]func(){
		"calls": calls, "streams": streams, "coordination": coordination, "cancellation": cancellation,
		"large_messages": largeMessages, "errors": errors, "metadata": withMetadata, "shutdown": shutdown,
		"refusals": refusals, "new_token": newToken,
	}
	var cancel context.CancelFunc
	ctx, cancel = context.WithTimeout(context.Background(), 90*time.Second)
	defer cancel()
	prefix = os.Args[2]
	config = clientv3.Config{
		Endpoints:          os.Args[3:],
		DialTimeout:        30 * time.Second,
		MaxCallSendMsgSize: 16 << 20, // so that it is the server that refuses a large request
		Username:           os.Getenv("STORY_USER"),
		Password:           os.Getenv("STORY_PASSWORD"),
	}
	client = must(clientv3.New(config))
	stories[os.Args[1]]()
	client.Close()
	fmt.Println("told")
}
