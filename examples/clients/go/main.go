// Sends three orders and consumes them. The argument is the gRPC endpoint.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"time"

	rmq "github.com/apache/rocketmq-clients/golang/v5"
	"github.com/apache/rocketmq-clients/golang/v5/credentials"
	v2 "github.com/apache/rocketmq-clients/golang/v5/protocol/v2"
)

const (
	topic = "orders"
	count = 3
)

func main() {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	config := &rmq.Config{
		Endpoint:      os.Args[1],
		ConsumerGroup: "billing",
		Credentials:   &credentials.SessionCredentials{},
	}
	if err := send(ctx, config); err != nil {
		log.Fatal(err)
	}
	if err := consume(ctx, config); err != nil {
		log.Fatal(err)
	}
}

func send(ctx context.Context, config *rmq.Config) error {
	producer, err := rmq.NewProducer(config, rmq.WithTopics(topic))
	if err != nil {
		return err
	}
	if err := producer.Start(); err != nil {
		return err
	}
	defer producer.GracefulStop()
	for n := 1; n <= count; n++ {
		body := fmt.Sprint("order ", n)
		if _, err := producer.Send(ctx, &rmq.Message{Topic: topic, Body: []byte(body)}); err != nil {
			return err
		}
		fmt.Println("sent", body)
	}
	return nil
}

func consume(ctx context.Context, config *rmq.Config) error {
	consumer, err := rmq.NewSimpleConsumer(config,
		rmq.WithSimpleAwaitDuration(5*time.Second),
		rmq.WithSimpleSubscriptionExpressions(map[string]*rmq.FilterExpression{topic: rmq.SUB_ALL}),
	)
	if err != nil {
		return err
	}
	if err := consumer.Start(); err != nil {
		return err
	}
	defer consumer.GracefulStop()
	for received := 0; received < count; {
		// A message that is not acknowledged within 30 s is redelivered.
		messages, err := consumer.Receive(ctx, 16, 30*time.Second)
		status, ok := rmq.AsErrRpcStatus(err)
		if ok && status.GetCode() == int32(v2.Code_MESSAGE_NOT_FOUND) {
			continue
		}
		if err != nil {
			return err
		}
		for _, message := range messages {
			fmt.Println("received", string(message.GetBody()))
			if err := consumer.Ack(ctx, message); err != nil {
				return err
			}
			received++
		}
	}
	return nil
}
