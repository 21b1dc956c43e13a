// Sends messages with the 5.x client for Go and receives them again. It has the client's default settings but for a timeout, so it uses TLS.
// Arguments: ENDPOINT TOPIC COUNT [plain]; plain turns TLS off. The last line of its output has the numbers.
package main

import (
	"context"
	"encoding/json"
	"fmt"
	"maps"
	"os"
	"slices"
	"strconv"
	"time"

	rmq "github.com/apache/rocketmq-clients/golang/v5"
	"github.com/apache/rocketmq-clients/golang/v5/credentials"
)

// Without a new message for so long, the others are missing.
const patience = 3 * time.Minute

// request is the limit of one request. The default of 3 s is too short for a busy machine.
const request = 30 * time.Second

func exchange(endpoint, topic string, count int) error {
	config := &rmq.Config{Endpoint: endpoint, ConsumerGroup: "G_" + topic, Credentials: &credentials.SessionCredentials{}}
	all := map[string]*rmq.FilterExpression{topic: rmq.SUB_ALL}
	consumer, err := rmq.NewSimpleConsumer(config, rmq.WithSimpleAwaitDuration(5*time.Second), rmq.WithSimpleSubscriptionExpressions(all))
	if err != nil {
		return err
	}
	consumer.SetRequestTimeout(request)
	if err := consumer.Start(); err != nil {
		return err
	}
	defer consumer.GracefulStop()
	producer, err := rmq.NewProducer(config, rmq.WithTopics(topic))
	if err != nil {
		return err
	}
	producer.SetRequestTimeout(request)
	if err := producer.Start(); err != nil {
		return err
	}
	defer producer.GracefulStop()
	missing := map[string]bool{}
	addresses := map[string]bool{}
	for n := range count {
		body := fmt.Sprint(n)
		receipts, err := producer.Send(context.Background(), &rmq.Message{Topic: topic, Body: []byte(body)})
		if err != nil {
			return err
		}
		for _, address := range receipts[0].Endpoints.GetAddresses() {
			addresses[fmt.Sprintf("%s:%d", address.GetHost(), address.GetPort())] = true
		}
		missing[body] = true
	}
	for last := time.Now(); len(missing) > 0 && time.Since(last) < patience; {
		messages, err := consumer.Receive(context.Background(), 32, 30*time.Second)
		if err != nil && len(messages) == 0 {
			continue // there are no messages yet
		}
		for _, message := range messages {
			if err := consumer.Ack(context.Background(), message); err != nil {
				return err
			}
			delete(missing, string(message.GetBody()))
			last = time.Now()
		}
	}
	report := map[string]any{"acked": count, "missing": len(missing), "brokerAddresses": slices.Sorted(maps.Keys(addresses))}
	return json.NewEncoder(os.Stdout).Encode(report)
}

func main() {
	rmq.EnableSsl = len(os.Args) < 5
	count, err := strconv.Atoi(os.Args[3])
	if err == nil {
		err = exchange(os.Args[1], os.Args[2], count)
	}
	if err != nil {
		fmt.Fprintln(os.Stderr, err)
		os.Exit(1)
	}
}
