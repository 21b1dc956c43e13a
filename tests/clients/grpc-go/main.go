// What users of the 5.x client for Go do, with its default settings but for a timeout: so it uses TLS. Arguments: the brokers, each as HOST:PORT:GRPCPORT.
package main

import (
	"context"
	"encoding/binary"
	"errors"
	"fmt"
	"io"
	"net"
	"os"
	"strings"
	"sync"
	"time"

	rmq "github.com/apache/rocketmq-clients/golang/v5"
	"github.com/apache/rocketmq-clients/golang/v5/credentials"
)

const patience = 3 * time.Minute

// request is the limit of one request. The default of 3 s is too short for a busy machine.
const request = 30 * time.Second

var run = fmt.Sprint(time.Now().UnixMilli() % 100_000_000)

var defaultTimeouts = os.Getenv("DEFAULT_TIMEOUTS") != ""

func extendTimeout(client interface{ SetRequestTimeout(time.Duration) }) {
	if !defaultTimeouts {
		client.SetRequestTimeout(request)
	}
}

// create makes a topic on every broker, with the request that mqadmin sends.
func create(name string) (string, error) {
	topic := "T_" + run + "_go_" + name
	header := fmt.Sprintf(`{"code":17,"flag":0,"language":"OTHER","opaque":1,"version":409,"extFields":{"topic":"%s","readQueueNums":"4","writeQueueNums":"4","perm":"6","defaultTopic":"TBW102","topicFilterType":"SINGLE_TAG","order":"false"}}`, topic)
	frame := binary.BigEndian.AppendUint32(nil, uint32(4+len(header)))
	frame = append(binary.BigEndian.AppendUint32(frame, uint32(len(header))), header...)
	for _, broker := range os.Args[1:] {
		conn, err := net.Dial("tcp", broker[:strings.LastIndex(broker, ":")])
		if err != nil {
			return "", err
		}
		defer conn.Close()
		if _, err := conn.Write(frame); err != nil {
			return "", err
		}
		length := make([]byte, 4)
		if _, err := io.ReadFull(conn, length); err != nil {
			return "", err
		}
		answer := make([]byte, binary.BigEndian.Uint32(length))
		if _, err := io.ReadFull(conn, answer); err != nil {
			return "", err
		}
		if !strings.Contains(string(answer), `"code":0`) {
			return "", errors.New(string(answer[4:]))
		}
	}
	return topic, nil
}

func config(group string) *rmq.Config {
	host, _, _ := strings.Cut(os.Args[1], ":")
	port := os.Args[1][strings.LastIndex(os.Args[1], ":")+1:]
	return &rmq.Config{Endpoint: host + ":" + port, ConsumerGroup: group, Credentials: &credentials.SessionCredentials{}}
}

func startProducer(config *rmq.Config, topic string) (rmq.Producer, error) {
	producer, err := rmq.NewProducer(config, rmq.WithTopics(topic))
	if err != nil {
		return nil, err
	}
	extendTimeout(producer)
	return producer, producer.Start()
}

func send(topic string, count int) error {
	producer, err := startProducer(config(""), topic)
	if err != nil {
		return err
	}
	defer producer.GracefulStop()
	for n := range count {
		message := &rmq.Message{Topic: topic, Body: []byte(fmt.Sprint(n))}
		message.SetTag(string("abc"[n%3]))
		if _, err := producer.Send(context.Background(), message); err != nil {
			return err
		}
	}
	return nil
}

func simple() error {
	topic, err := create("simple")
	if err != nil {
		return err
	}
	filter := map[string]*rmq.FilterExpression{topic: rmq.NewFilterExpression("a || b")}
	consumer, err := rmq.NewSimpleConsumer(config("G"+topic), rmq.WithSimpleAwaitDuration(5*time.Second), rmq.WithSimpleSubscriptionExpressions(filter))
	if err != nil {
		return err
	}
	extendTimeout(consumer)
	if err := consumer.Start(); err != nil {
		return err
	}
	defer consumer.GracefulStop()
	if err := send(topic, 40); err != nil {
		return err
	}
	found := map[string]bool{}
	for end := time.Now().Add(patience); len(found) < 27; {
		if time.Now().After(end) {
			return fmt.Errorf("%d of 27 messages came", len(found))
		}
		messages, err := consumer.Receive(context.Background(), 32, 30*time.Second)
		if err != nil && len(messages) == 0 {
			continue // there are no messages yet
		}
		for _, message := range messages {
			if err := consumer.Ack(context.Background(), message); err != nil {
				return err
			}
			if found[string(message.GetBody())] || message.GetDeliveryAttempt() != 1 {
				return fmt.Errorf("%s came twice", message.GetBody())
			}
			found[string(message.GetBody())] = true
		}
	}
	return nil
}

func push() error {
	topic, err := create("push")
	if err != nil {
		return err
	}
	var lock sync.Mutex
	found := map[string]int{}
	done := make(chan struct{})
	listener := &rmq.FuncMessageListener{Consume: func(message *rmq.MessageView) rmq.ConsumerResult {
		lock.Lock()
		defer lock.Unlock()
		found[string(message.GetBody())]++
		if len(found) == 40 && found["7"] == 2 {
			close(done)
		}
		if string(message.GetBody()) == "7" && message.GetDeliveryAttempt() == 1 {
			return rmq.FAILURE
		}
		return rmq.SUCCESS
	}}
	all := map[string]*rmq.FilterExpression{topic: rmq.SUB_ALL}
	consumer, err := rmq.NewPushConsumer(config("G"+topic), rmq.WithPushAwaitDuration(5*time.Second), rmq.WithPushSubscriptionExpressions(all), rmq.WithPushMessageListener(listener))
	if err != nil {
		return err
	}
	extendTimeout(consumer)
	if err := consumer.Start(); err != nil {
		return err
	}
	defer consumer.GracefulStop()
	if err := send(topic, 40); err != nil {
		return err
	}
	select {
	case <-done:
		return nil
	case <-time.After(patience):
		lock.Lock()
		defer lock.Unlock()
		return fmt.Errorf("still waiting for messages; these came: %v", found)
	}
}

func main() {
	if os.Args[1] == "agent" {
		(&agent{endpoint: os.Args[2], topic: os.Args[3], group: os.Args[4]}).run()
		return
	}
	passed, failed := 0, 0
	for name, scenario := range map[string]func() error{"simple": simple, "push": push} {
		if defaultTimeouts && name != "simple" {
			continue
		}
		began := time.Now()
		if err := scenario(); err != nil {
			fmt.Println("FAIL", name, err)
			failed++
			continue
		}
		fmt.Println("PASS", name, time.Since(began).Milliseconds())
		passed++
	}
	fmt.Printf("%d passed, %d failed\n", passed, failed)
	if failed > 0 {
		os.Exit(1)
	}
}
