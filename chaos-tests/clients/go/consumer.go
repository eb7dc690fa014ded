package main

import (
	"context"
	"fmt"
	"strings"
	"sync"
	"time"

	rmq "github.com/apache/rocketmq-clients/golang/v5"
)

const (
	// Brokers may reject shorter long polling times.
	longPoll = 5 * time.Second
	// The client does not renew the invisible time of messages of lite topics.
	liteInvisible = 10 * time.Second
	// The status code that the client returns as an error when a receive finds no messages.
	messageNotFound = 40401
)

func newConsumer(command command) (client, error) {
	filter := rmq.SUB_ALL
	if command.Tags != "" {
		filter = rmq.NewFilterExpression(command.Tags)
	}
	if command.Condition != "" {
		filter = rmq.NewFilterExpressionWithType(command.Condition, rmq.SQL92)
	}
	subscription := map[string]*rmq.FilterExpression{command.Topic: filter}
	if command.Kind == "simple" {
		consumer, err := rmq.NewSimpleConsumer(config(command), rmq.WithSimpleAwaitDuration(longPoll),
			rmq.WithSimpleSubscriptionExpressions(subscription))
		if err != nil {
			return nil, err
		}
		return &asker{consumer: consumer, received: map[string]*rmq.MessageView{}}, consumer.Start()
	}
	pusher := &pusher{id: command.ID, failures: command.Failures, suspend: command.SuspendMs, stuck: command.Stuck}
	if pusher.failures == nil {
		pusher.failures = map[string]int{}
	}
	listener := rmq.WithPushMessageListener(&rmq.FuncMessageListener{Consume: pusher.consume})
	if command.Kind == "lite_push" {
		consumer, err := rmq.NewLitePushConsumer(config(command),
			rmq.NewLitePushConsumerConfig(command.Topic, liteInvisible), listener)
		if err != nil {
			return nil, err
		}
		pusher.lite, pusher.consumer = consumer, consumer
		return pusher, consumer.Start()
	}
	consumer, err := rmq.NewPushConsumer(config(command), rmq.WithPushSubscriptionExpressions(subscription), listener)
	if err != nil {
		return nil, err
	}
	pusher.consumer = consumer
	return pusher, consumer.Start()
}

func describe(message *rmq.MessageView) object {
	return object{
		"at_ms":      time.Now().UnixMilli(),
		"body":       toText(message.GetBody()),
		"topic":      message.GetTopic(),
		"tag":        message.GetTag(),
		"keys":       strings.Join(message.GetKeys(), " "),
		"message_id": message.GetMessageId(),
		"attempt":    message.GetDeliveryAttempt(),
		"born_host":  message.GetBornHost(),
		"lite_topic": message.GetLiteTopic(),
		"properties": message.GetProperties(),
	}
}

// A push consumer.
type pusher struct {
	id       string
	consumer interface{ GracefulStop() error }
	lite     rmq.LitePushConsumer
	// The number of deliveries that should still fail, keyed by message body.
	failures map[string]int
	// The milliseconds for which a message's first delivery suspends its lite topic, keyed by body.
	suspend map[string]int64
	stuck   bool
	lock    sync.Mutex
}

func (p *pusher) consume(message *rmq.MessageView) rmq.ConsumerResult {
	event := describe(message)
	event["id"] = p.id
	write(event)
	if p.stuck {
		select {}
	}
	body := toText(message.GetBody())
	p.lock.Lock()
	defer p.lock.Unlock()
	if suspendMs, ok := p.suspend[body]; ok {
		delete(p.suspend, body)
		return rmq.NewConsumerResultSuspend(time.Duration(suspendMs) * time.Millisecond)
	}
	if p.failures[body] > 0 {
		p.failures[body]--
		return rmq.FAILURE
	}
	return rmq.SUCCESS
}

func (p *pusher) carryOut(command command, _ object) error {
	if p.lite == nil {
		return fmt.Errorf("the consumer does not support lite topics; start it with kind lite_push")
	}
	if command.Do == "subscribe" {
		return p.lite.SubscribeLite(*command.LiteTopic)
	}
	return p.lite.UnSubscribeLite(*command.LiteTopic)
}

func (p *pusher) stop() error {
	return p.consumer.GracefulStop()
}

// A simple consumer, which receives messages on request.
type asker struct {
	consumer rmq.SimpleConsumer
	// The received messages, keyed by receipt handle.
	received map[string]*rmq.MessageView
	lock     sync.Mutex
}

func (a *asker) carryOut(command command, answer object) error {
	ctx, invisible := context.Background(), time.Duration(command.InvisibleMs)*time.Millisecond
	if command.Do == "receive" {
		messages, err := a.consumer.Receive(ctx, command.Count, invisible)
		if status, ok := rmq.AsErrRpcStatus(err); ok && status.GetCode() == messageNotFound {
			err = nil
		}
		told := make([]object, 0, len(messages))
		for _, message := range messages {
			one := describe(message)
			one["handle"] = a.keep(message)
			told = append(told, one)
		}
		answer["messages"] = told
		return err
	}
	a.lock.Lock()
	message := a.received[command.Handle]
	a.lock.Unlock()
	// Restore the requested handle, because changing the invisible time overwrites it, even on failure.
	message.ReceiptHandle = command.Handle
	if command.Do == "ack" {
		// The client ignores the status in the server's response.
		return a.consumer.Ack(ctx, message)
	}
	if err := a.consumer.ChangeInvisibleDuration(message, invisible); err != nil {
		return err
	}
	answer["handle"] = a.keep(message)
	return nil
}

func (a *asker) keep(message *rmq.MessageView) string {
	a.lock.Lock()
	defer a.lock.Unlock()
	a.received[message.GetReceiptHandle()] = message
	return message.GetReceiptHandle()
}

func (a *asker) stop() error {
	return a.consumer.GracefulStop()
}
