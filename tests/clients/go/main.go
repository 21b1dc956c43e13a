// Scenarios with the unmodified Go client and a running cluster. Each prints PASS or FAIL; the last line is "N passed, N failed".
package main

import (
	"context"
	"flag"
	"fmt"
	"os"
	"reflect"
	"runtime/debug"
	"sort"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/apache/rocketmq-client-go/v2"
	"github.com/apache/rocketmq-client-go/v2/consumer"
	"github.com/apache/rocketmq-client-go/v2/errors"
	"github.com/apache/rocketmq-client-go/v2/primitive"
	"github.com/apache/rocketmq-client-go/v2/producer"
	"github.com/apache/rocketmq-client-go/v2/rlog"
)

// rig has the names of one scenario, and closes its clients at the end.
type rig struct {
	namesrv primitive.NamesrvAddr
	topic   string
	group   string
	clients int
	closers []func()
}

// credentials sign all requests, if the broker wants that.
var credentials primitive.Credentials

type failure string

func fail(format string, arguments ...any) { panic(failure(fmt.Sprintf(format, arguments...))) }

func must(err error) {
	if err != nil {
		fail("%v", err)
	}
}

func (r *rig) instance() string {
	r.clients++
	return fmt.Sprintf("%s-%d", r.group, r.clients)
}

func (r *rig) producer(options ...producer.Option) rocketmq.Producer {
	options = append([]producer.Option{
		producer.WithNameServer(r.namesrv),
		producer.WithGroupName(r.group + "_P"),
		producer.WithInstanceName(r.instance()),
		producer.WithRetry(2),
		producer.WithCredentials(credentials),
	}, options...)
	if os.Getenv("DEFAULT_TIMEOUTS") == "" {
		options = append(options, producer.WithSendMsgTimeout(request))
	}
	p, err := rocketmq.NewProducer(options...)
	must(err)
	must(p.Start())
	r.closers = append(r.closers, func() { _ = p.Shutdown() })
	return p
}

// inbox keeps the messages of a consumer in order.
type inbox struct {
	lock     sync.Mutex
	messages []*primitive.MessageExt
}

func (in *inbox) add(messages ...*primitive.MessageExt) {
	in.lock.Lock()
	defer in.lock.Unlock()
	in.messages = append(in.messages, messages...)
	if len(messages) > 0 {
		moved()
	}
}

func (in *inbox) all() []*primitive.MessageExt {
	in.lock.Lock()
	defer in.lock.Unlock()
	return append([]*primitive.MessageExt(nil), in.messages...)
}

func (in *inbox) bodies() map[string]int {
	bodies := map[string]int{}
	for _, message := range in.all() {
		bodies[string(message.Body)]++
	}
	return bodies
}

func (in *inbox) atLeast(expected []string) {
	var missing []string
	until(func() string {
		return fmt.Sprintf("%d messages, %d came, missing %v", len(expected), len(in.all()), missing[:min(5, len(missing))])
	}, func() bool {
		missing = missing[:0]
		bodies := in.bodies()
		for _, body := range expected {
			if bodies[body] == 0 {
				missing = append(missing, body)
			}
		}
		return len(missing) == 0
	})
}

// withoutRepeatedSends leaves out the further copies of messages that the producer has sent again.
func (in *inbox) withoutRepeatedSends() []*primitive.MessageExt {
	var messages []*primitive.MessageExt
	seen := map[string]bool{}
	for _, message := range in.all() {
		body := string(message.Body)
		if !seen[body] || !wasRepeated(message.Topic, body) {
			messages = append(messages, message)
		}
		seen[body] = true
	}
	return messages
}

func (in *inbox) exactly(expected []string) {
	in.atLeast(expected)
	if got := len(in.withoutRepeatedSends()); got != len(expected) {
		fail("expected %d messages, %d came: %v", len(expected), got, in.bodies())
	}
}

// patience is the longest time without any message until a wait fails. On a slow machine the whole wait may take longer.
const patience = 3 * time.Minute

// request is the limit of one request; it allows for a busy machine.
const request = time.Minute

var lastMove atomic.Int64

// moved notes that any scenario has sent or received a message.
func moved() { lastMove.Store(time.Now().UnixNano()) }

// stuck returns whether there was no message for too long, counted from began at the earliest.
func stuck(began time.Time) bool {
	return time.Since(began) > patience && time.Since(time.Unix(0, lastMove.Load())) > patience
}

// until waits for a condition, as long as there are messages.
func until(what func() string, condition func() bool) {
	began := time.Now()
	for !condition() {
		if stuck(began) {
			fail("after %v still waiting for %s", time.Since(began), what())
		}
		time.Sleep(20 * time.Millisecond)
	}
}

// started starts a client. If its first request for a route times out, it does not start, and another one is created.
func started[C interface{ Start() error }](create func() (C, error)) C {
	for began := time.Now(); ; {
		client, err := create()
		must(err)
		if err = client.Start(); err == nil {
			return client
		}
		if stuck(began) {
			fail("%v", err)
		}
	}
}

func text(s string) func() string { return func() string { return s } }

type handler = func(context.Context, ...*primitive.MessageExt) (consumer.ConsumeResult, error)

func (in *inbox) handler() handler {
	return func(_ context.Context, messages ...*primitive.MessageExt) (consumer.ConsumeResult, error) {
		in.add(messages...)
		return consumer.ConsumeSuccess, nil
	}
}

func (r *rig) push(expression string, handle handler, options ...consumer.Option) rocketmq.PushConsumer {
	return r.subscribe(consumer.MessageSelector{Type: consumer.TAG, Expression: expression}, handle, options...)
}

func (r *rig) subscribe(selector consumer.MessageSelector, handle handler, options ...consumer.Option) rocketmq.PushConsumer {
	options = append([]consumer.Option{
		consumer.WithNameServer(r.namesrv),
		consumer.WithGroupName(r.group),
		consumer.WithConsumeFromWhere(consumer.ConsumeFromFirstOffset),
		consumer.WithCredentials(credentials),
	}, options...)
	c := started(func() (rocketmq.PushConsumer, error) {
		c, err := rocketmq.NewPushConsumer(append(options, consumer.WithInstance(r.instance()))...)
		must(err)
		return c, c.Subscribe(r.topic, selector, handle)
	})
	r.closers = append(r.closers, func() { _ = c.Shutdown() })
	return c
}

func (r *rig) message(body string) *primitive.Message {
	return primitive.NewMessage(r.topic, []byte(body))
}

// attempt is the time after which the client repeats a send, whatever timeout it was given. The broker may then store both copies.
const attempt = 3 * time.Second

// repeated has the topic and the body of each message whose send took so long.
var repeated sync.Map

func wasRepeated(topic, body string) bool {
	_, found := repeated.Load([2]string{topic, body})
	return found
}

// noteRepeats follows a send that began at this time.
func noteRepeats(began time.Time, messages ...*primitive.Message) {
	if time.Since(began) >= attempt {
		for _, message := range messages {
			repeated.Store([2]string{message.Topic, string(message.Body)}, true)
		}
	}
}

func send(p rocketmq.Producer, messages ...*primitive.Message) *primitive.SendResult {
	began := time.Now()
	result, err := p.SendSync(context.Background(), messages...)
	must(err)
	noteRepeats(began, messages...)
	if result.Status != primitive.SendOK {
		fail("send status %v", result.Status)
	}
	moved()
	return result
}

func numbered(prefix string, count int) []string {
	var bodies []string
	for i := 0; i < count; i++ {
		bodies = append(bodies, fmt.Sprintf("%s %d", prefix, i))
	}
	return bodies
}

func sendAll(r *rig, p rocketmq.Producer, bodies []string) {
	for _, body := range bodies {
		send(p, r.message(body))
	}
}

func sync_(r *rig) {
	bodies := numbered("sync", 100)
	ids := map[string]bool{}
	p := r.producer()
	for _, body := range bodies {
		ids[send(p, r.message(body)).MsgID] = true
	}
	if len(ids) != 100 {
		fail("%d different message ids of 100", len(ids))
	}
	var in inbox
	r.push("*", in.handler())
	in.exactly(bodies)
}

// sendAsync returns where the outcome arrives. The client may report a timeout and then a response.
func sendAsync(p rocketmq.Producer, message *primitive.Message) <-chan error {
	outcome := make(chan error, 2)
	must(p.SendAsync(context.Background(), func(_ context.Context, result *primitive.SendResult, err error) {
		if err == nil && result.Status != primitive.SendOK {
			err = fmt.Errorf("send status %v", result.Status)
		}
		outcome <- err
	}, message))
	return outcome
}

func async(r *rig) {
	p, began := r.producer(), time.Now()
	bodies := numbered("async", 100)
	var outcomes []<-chan error
	for _, body := range bodies {
		outcomes = append(outcomes, sendAsync(p, r.message(body)))
	}
	for i, body := range bodies {
		// The client gives up after one attempt, whatever timeout it was given.
		err := <-outcomes[i]
		for err == errors.ErrRequestTimeout && !stuck(began) {
			repeated.Store([2]string{r.topic, body}, true)
			err = <-sendAsync(p, r.message(body))
		}
		must(err)
		moved()
	}
	var in inbox
	r.push("*", in.handler())
	in.exactly(bodies)
}

func oneway(r *rig) {
	p := r.producer()
	// The first message creates the topic and waits for its route.
	send(p, r.message("oneway 0"))
	bodies := numbered("oneway", 50)
	for _, body := range bodies[1:] {
		must(p.SendOneWay(context.Background(), r.message(body)))
	}
	var in inbox
	r.push("*", in.handler())
	in.exactly(bodies)
}

func batch(r *rig) {
	p := r.producer()
	bodies := numbered("batch", 20)
	var messages []*primitive.Message
	for _, body := range bodies {
		messages = append(messages, r.message(body).WithTag("tag").WithKeys([]string{strings.ReplaceAll(body, " ", "-")}))
	}
	result := send(p, messages...)
	if n := len(strings.Split(result.OffsetMsgID, ",")); n != 20 {
		fail("%d offset ids for a batch of 20", n)
	}
	var in inbox
	r.push("tag", in.handler())
	in.exactly(bodies)
	for _, message := range in.all() {
		if want := strings.ReplaceAll(string(message.Body), " ", "-"); message.GetKeys() != want {
			fail("key %q, expected %q", message.GetKeys(), want)
		}
	}
}

func tags(r *rig) {
	p := r.producer()
	var expected []string
	// "Aa" and "BB" have the same hash, so the broker sends both, and the client drops the wrong one.
	for i, tag := range []string{"Aa", "BB", "TagC", "Aa", "TagD", "TagC", "BB", "Aa"} {
		body := fmt.Sprintf("tagged %d", i)
		send(p, r.message(body).WithTag(tag))
		if tag == "Aa" || tag == "TagC" {
			expected = append(expected, body)
		}
	}
	var in inbox
	r.push("Aa || TagC", in.handler())
	in.exactly(expected)
}

func sql92(r *rig) {
	p := r.producer()
	var expected []string
	for i := 0; i < 40; i++ {
		message := r.message(fmt.Sprintf("sql %d", i))
		message.WithProperty("price", fmt.Sprint(i%10))
		send(p, message)
		if i%10 > 6 {
			expected = append(expected, string(message.Body))
		}
	}
	var in inbox
	r.subscribe(consumer.MessageSelector{Type: consumer.SQL92, Expression: "price > 6 AND region IS NULL"}, in.handler())
	in.exactly(expected)
}

func request_(r *rig) {
	asker, replier := r.producer(), r.producer(producer.WithGroupName(r.group+"_R"))
	send(asker, r.message("before")) // creates the topic
	r.push("*", func(_ context.Context, messages ...*primitive.MessageExt) (consumer.ConsumeResult, error) {
		for _, message := range messages {
			if string(message.Body) == "before" {
				continue
			}
			reply, err := consumer.CreateReplyMessage(message, nil)
			if err == nil {
				reply.Body = []byte("re: " + string(message.Body)) // the client leaves it empty, whatever it is given
				_, err = replier.SendSync(context.Background(), reply)
				// Brokers know the asker from its heartbeats. If the first one came before its first route, the next follows after 30 s.
				for began := time.Now(); err != nil && time.Since(began) < request; time.Sleep(100 * time.Millisecond) {
					_, err = replier.SendSync(context.Background(), reply)
				}
			}
			if err != nil {
				fmt.Fprintf(os.Stderr, "the reply to %s: %v\n", message.Body, err)
			}
		}
		return consumer.ConsumeSuccess, nil
	})
	for i := 0; i < 8; i++ {
		question := fmt.Sprintf("question %d", i)
		reply, err := asker.Request(context.Background(), patience, r.message(question))
		must(err)
		if string(reply.Body) != "re: "+question {
			fail("the reply to %s is %s", question, reply.Body)
		}
		moved()
	}
}

// ordered checks that each queue is consumed in the order of its sends. An order may change its queue: the client begins with the route
// of the template topic, and hashes over another list of queues when it has the route of the new topic.
func ordered(r *rig) {
	p := r.producer(producer.WithQueueSelector(producer.NewHashQueueSelector()))
	var bodies []string
	sent := map[primitive.MessageQueue][]string{}
	for step := 0; step < 10; step++ {
		for order := 0; order < 6; order++ {
			body := fmt.Sprintf("order%d %d", order, step)
			bodies = append(bodies, body)
			message := r.message(body)
			message.WithShardingKey(fmt.Sprintf("order%d", order))
			queue := *send(p, message).MessageQueue
			if !wasRepeated(r.topic, body) {
				sent[queue] = append(sent[queue], body)
			}
		}
	}
	var in inbox
	r.push("*", in.handler(), consumer.WithConsumerOrder(true), consumer.WithConsumeMessageBatchMaxSize(1))
	in.exactly(bodies)
	came := map[primitive.MessageQueue][]string{}
	for _, message := range in.all() {
		if body := string(message.Body); !wasRepeated(r.topic, body) {
			came[*message.Queue] = append(came[*message.Queue], body)
		}
	}
	if !reflect.DeepEqual(came, sent) {
		fail("%v came, expected %v", came, sent)
	}
}

func broadcast(r *rig) {
	bodies := numbered("all", 20)
	sendAll(r, r.producer(), bodies)
	var one, two inbox
	r.push("*", one.handler(), consumer.WithConsumerModel(consumer.BroadCasting))
	r.push("*", two.handler(), consumer.WithConsumerModel(consumer.BroadCasting))
	one.atLeast(bodies)
	two.atLeast(bodies)
}

func shared(r *rig) {
	p := r.producer()
	sendAll(r, p, numbered("first", 8))
	var one, two inbox
	r.push("*", one.handler())
	one.atLeast(numbered("first", 8))
	r.push("*", two.handler())
	// Sends until the second consumer has its share of the queues.
	var sent []string
	until(text("a share for the second consumer"), func() bool {
		bodies := numbered(fmt.Sprintf("round %d", len(sent)), 8)
		sendAll(r, p, bodies)
		sent = append(sent, bodies...)
		return len(two.all()) > 0
	})
	until(text("every message at one of the two"), func() bool {
		a, b := one.bodies(), two.bodies()
		for _, body := range sent {
			if a[body]+b[body] == 0 {
				return false
			}
		}
		return true
	})
}

func retry(r *rig) {
	p := r.producer()
	send(p, r.message("bad"))
	var in inbox
	r.push("*", func(_ context.Context, messages ...*primitive.MessageExt) (consumer.ConsumeResult, error) {
		in.add(messages...)
		if messages[0].ReconsumeTimes == 0 {
			return consumer.ConsumeRetryLater, nil
		}
		return consumer.ConsumeSuccess, nil
	}, consumer.WithMaxReconsumeTimes(3))
	until(text("the second delivery"), func() bool { return len(in.all()) == 2 })
	second := in.all()[1]
	if second.ReconsumeTimes != 1 || string(second.Body) != "bad" {
		fail("second delivery: %v", second)
	}
}

func delay(r *rig) {
	p := r.producer()
	send(p, r.message("now"))
	var in inbox
	var arrived sync.Map
	r.push("*", func(_ context.Context, messages ...*primitive.MessageExt) (consumer.ConsumeResult, error) {
		for _, message := range messages {
			arrived.Store(string(message.Body), time.Now())
		}
		in.add(messages...)
		return consumer.ConsumeSuccess, nil
	})
	in.exactly([]string{"now"})
	sent := time.Now()
	send(p, r.message("now"))
	until(text("a message that is not delayed"), func() bool { return len(in.all()) == 2 })
	way := time.Since(sent) // what it takes here without a delay
	sent = time.Now()
	send(p, r.message("later").WithDelayTimeLevel(2))
	until(text("the delayed message"), func() bool { return in.bodies()["later"] > 0 })
	if got := len(in.all()); got != 3 {
		fail("expected 3 messages, %d came: %v", got, in.bodies())
	}
	at, _ := arrived.Load("later")
	if took := at.(time.Time).Sub(sent); took < 4950*time.Millisecond || took > 10*time.Second+10*way {
		fail("a delay of 5 s took %v", took)
	}
}

// decisions answers for messages whose first word is the decision. "later" is decided when the broker asks.
type decisions struct{}

func (decisions) ExecuteLocalTransaction(message *primitive.Message) primitive.LocalTransactionState {
	switch {
	case strings.HasPrefix(string(message.Body), "commit"):
		return primitive.CommitMessageState
	case strings.HasPrefix(string(message.Body), "rollback"):
		return primitive.RollbackMessageState
	}
	return primitive.UnknowState
}

func (own decisions) CheckLocalTransaction(message *primitive.MessageExt) primitive.LocalTransactionState {
	moved()
	if state := own.ExecuteLocalTransaction(&message.Message); state != primitive.UnknowState {
		return state
	}
	return primitive.CommitMessageState
}

func transactions(r *rig) {
	p := started(func() (rocketmq.TransactionProducer, error) {
		return rocketmq.NewTransactionProducer(decisions{},
			producer.WithNameServer(r.namesrv),
			producer.WithGroupName(r.group+"_T"),
			producer.WithInstanceName(r.instance()),
			producer.WithSendMsgTimeout(request),
		)
	})
	r.closers = append(r.closers, func() { _ = p.Shutdown() })
	var expected []string
	for i := 0; i < 10; i++ {
		for _, decision := range []string{"commit", "rollback", "later"} {
			body := fmt.Sprintf("%s %d", decision, i)
			began := time.Now()
			_, err := p.SendMessageInTransaction(context.Background(), r.message(body))
			must(err)
			noteRepeats(began, r.message(body))
			moved()
			if decision != "rollback" {
				expected = append(expected, body)
			}
		}
	}
	var in inbox
	r.push("*", in.handler())
	in.exactly(expected)
}

func pull(r *rig) {
	bodies := numbered("pull", 32)
	sendAll(r, r.producer(), bodies)
	c := started(func() (rocketmq.PullConsumer, error) {
		c, err := rocketmq.NewPullConsumer(
			consumer.WithNameServer(r.namesrv),
			consumer.WithGroupName(r.group),
			consumer.WithInstance(r.instance()),
			consumer.WithConsumeFromWhere(consumer.ConsumeFromFirstOffset),
		)
		must(err)
		return c, c.Subscribe(r.topic, consumer.MessageSelector{Type: consumer.TAG, Expression: "*"})
	})
	r.closers = append(r.closers, func() { _ = c.Shutdown() })
	var in inbox
	until(text("32 polled messages"), func() bool {
		request, err := c.Poll(context.Background(), 500*time.Millisecond)
		if err == nil {
			in.add(request.GetMsgList()...)
			c.ACK(context.Background(), request, consumer.ConsumeSuccess)
		}
		return len(in.bodies()) >= 32
	})
	in.exactly(bodies)
}

func compressed(r *rig) {
	body := strings.Repeat("compress me ", 3000)
	send(r.producer(), r.message(body))
	var in inbox
	r.push("*", in.handler())
	in.exactly([]string{body})
}

func restart(r *rig) {
	p := r.producer()
	before := numbered("before", 20)
	sendAll(r, p, before)
	var first inbox
	c := r.push("*", first.handler())
	first.exactly(before)
	// The client notes an offset some time after its handler returns, and Shutdown does not wait for
	// that. So only the last messages may come again.
	last := numbered("last", 20)
	sendAll(r, p, last)
	first.atLeast(last)
	must(c.Shutdown())
	after := numbered("after", 20)
	sendAll(r, p, after)
	var second inbox
	r.push("*", second.handler())
	second.atLeast(after)
	for body, count := range second.bodies() {
		if strings.HasPrefix(body, "before") || count > 1 {
			panic(fmt.Sprintf("%q came again", body))
		}
	}
}

func run(name string, scenario func(*rig), r *rig) (verdict string) {
	began := time.Now()
	defer func() {
		if why := recover(); why != nil {
			verdict = fmt.Sprintf("FAIL %s %v", name, why)
		}
		for i := len(r.closers) - 1; i >= 0; i-- {
			func() {
				defer func() { _ = recover() }() // the client panics when it is shut down twice
				r.closers[i]()
			}()
		}
	}()
	scenario(r)
	return fmt.Sprintf("PASS %s %d", name, time.Since(began).Milliseconds())
}

// onPanic lets the process go on after two known panics inside the client, which have nothing to do with the servers' correctness.
func onPanic(why any) {
	stack := string(debug.Stack())
	if !strings.Contains(stack, "(*remotingClient).receiveAsync") && !strings.Contains(stack, "PutResponseMessage") {
		panic(why)
	}
	fmt.Fprintln(os.Stderr, "the client has panicked:", why)
}

func main() {
	namesrv := flag.String("namesrv", "", "host:port of the name server")
	only := flag.String("only", "", "names of scenarios, with commas")
	flag.StringVar(&credentials.AccessKey, "access-key", "", "user of the broker")
	flag.StringVar(&credentials.SecretKey, "secret-key", "", "its secret")
	flag.Parse()
	rlog.SetLogLevel("fatal")
	primitive.PanicHandler = onPanic
	scenarios := map[string]func(*rig){
		"sync": sync_, "async": async, "oneway": oneway, "batch": batch, "tags": tags, "sql92": sql92, "request-reply": request_, "ordered": ordered, "broadcasting": broadcast,
		"clustering-shared": shared, "retry": retry, "delay": delay, "transactions": transactions, "pull": pull, "compressed-body": compressed, "offsets-over-restart": restart,
	}
	var names []string
	for name := range scenarios {
		if *only == "" || strings.Contains(","+*only+",", ","+name+",") {
			names = append(names, name)
		}
	}
	sort.Strings(names)
	address, err := primitive.NewNamesrvAddr(strings.Split(*namesrv, ";")...)
	if err != nil {
		fmt.Println(err)
		os.Exit(2)
	}
	verdicts := make(chan string)
	for _, name := range names {
		own := fmt.Sprintf("go_%d_%s", time.Now().UnixNano()%1_000_000_000, name)
		go func() {
			verdicts <- run(name, scenarios[name], &rig{namesrv: address, topic: "T_" + own, group: "G_" + own})
		}()
	}
	passed, failed := 0, 0
	for range names {
		verdict := <-verdicts
		fmt.Println(verdict)
		if strings.HasPrefix(verdict, "PASS") {
			passed++
		} else {
			failed++
		}
	}
	fmt.Printf("%d passed, %d failed\n", passed, failed)
	if failed > 0 || passed == 0 {
		os.Exit(1)
	}
}
