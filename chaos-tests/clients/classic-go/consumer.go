package main

import (
	"context"
	"fmt"
	"sync"
	"time"

	rocketmq "github.com/apache/rocketmq-client-go/v2"
	"github.com/apache/rocketmq-client-go/v2/consumer"
	"github.com/apache/rocketmq-client-go/v2/primitive"
	"github.com/apache/rocketmq-client-go/v2/producer"
)

func newConsumer(command command) (client, error) {
	selector := consumer.MessageSelector{Type: consumer.TAG, Expression: "*"}
	if command.Tags != "" {
		selector.Expression = command.Tags
	}
	if command.Condition != "" {
		selector = consumer.MessageSelector{Type: consumer.SQL92, Expression: command.Condition}
	}
	from := consumer.ConsumeFromFirstOffset
	if command.From == "LAST" {
		from = consumer.ConsumeFromLastOffset
	}
	options := []consumer.Option{
		consumer.WithGroupName(command.Group),
		consumer.WithInstance(command.ID),
		consumer.WithNsResolver(resolver(command)),
		consumer.WithCredentials(credentials(command)),
		consumer.WithConsumeFromWhere(from),
	}
	if command.FromMs > 0 {
		// The Go client parses the timestamp as UTC, unlike the Java client.
		timestamp := time.UnixMilli(command.FromMs).UTC().Format("20060102150405")
		options = append(options,
			consumer.WithConsumeFromWhere(consumer.ConsumeFromTimestamp), consumer.WithConsumeTimestamp(timestamp))
	}
	if command.RetriesMax > 0 {
		options = append(options, consumer.WithMaxReconsumeTimes(command.RetriesMax))
	}
	if command.Trace {
		options = append(options, consumer.WithTrace(&primitive.TraceConfig{Resolver: resolver(command)}))
	}
	switch command.Kind {
	case "lite":
		return newPuller(command, selector, options)
	case "broadcast":
		options = append(options, consumer.WithConsumerModel(consumer.BroadCasting))
	case "orderly":
		options = append(options, consumer.WithConsumerOrder(true))
	}
	return newPusher(command, selector, options)
}

func delivered(id string, message *primitive.MessageExt) {
	queue := ""
	if message.Queue != nil {
		queue = fmt.Sprintf("%s-%d", message.Queue.BrokerName, message.Queue.QueueId)
	}
	write(map[string]any{
		"at_ms":      time.Now().UnixMilli(),
		"id":         id,
		"body":       toText(message.Body),
		"topic":      message.Topic,
		"tag":        message.GetTags(),
		"keys":       message.GetKeys(),
		"message_id": message.MsgId,
		"attempt":    message.ReconsumeTimes + 1,
		"queue":      queue,
		"offset":     message.QueueOffset,
		"born_ms":    message.BornTimestamp,
		"born_host":  message.BornHost,
		"properties": message.GetProperties(),
	})
}

// A push consumer in concurrent, orderly or broadcast mode.
type pusher struct {
	id       string
	consumer rocketmq.PushConsumer
	// The number of deliveries that should still fail, keyed by message body.
	failures map[string]int
	lock     sync.Mutex
	orderly  bool
	replies  rocketmq.Producer
}

func newPusher(command command, selector consumer.MessageSelector, options []consumer.Option) (client, error) {
	inner, err := rocketmq.NewPushConsumer(options...)
	if err != nil {
		return nil, err
	}
	pusher := &pusher{
		id: command.ID, consumer: inner, failures: command.Failures, orderly: command.Kind == "orderly",
	}
	if pusher.failures == nil {
		pusher.failures = map[string]int{}
	}
	if command.Replies {
		pusher.replies, err = rocketmq.NewProducer(
			producer.WithGroupName(command.Group+"-replies"),
			producer.WithInstanceName(command.ID+"-replies"),
			producer.WithNsResolver(resolver(command)),
			producer.WithCredentials(credentials(command)),
		)
		if err == nil {
			err = pusher.replies.Start()
		}
		if err != nil {
			return nil, err
		}
	}
	if err := inner.Subscribe(command.Topic, selector, pusher.consume); err != nil {
		return nil, err
	}
	return pusher, inner.Start()
}

func (p *pusher) consume(ctx context.Context, messages ...*primitive.MessageExt) (consumer.ConsumeResult, error) {
	done := true
	for _, message := range messages {
		delivered(p.id, message)
		p.lock.Lock()
		left := p.failures[string(message.Body)]
		p.failures[string(message.Body)] = left - 1
		p.lock.Unlock()
		done = done && left <= 0
		if p.replies != nil {
			if err := p.reply(ctx, message); err != nil {
				return consumer.ConsumeRetryLater, err
			}
		}
	}
	switch {
	case done:
		return consumer.ConsumeSuccess, nil
	case p.orderly:
		return consumer.SuspendCurrentQueueAMoment, nil
	}
	return consumer.ConsumeRetryLater, nil
}

func (p *pusher) reply(ctx context.Context, message *primitive.MessageExt) error {
	answer := []byte("answer to " + string(message.Body))
	reply, err := consumer.CreateReplyMessage(message, answer)
	if err != nil {
		return err
	}
	// CreateReplyMessage does not set the body.
	reply.Body = answer
	_, err = p.replies.SendSync(ctx, reply)
	return err
}

func (p *pusher) carryOut(command command, _ map[string]any) error {
	return fmt.Errorf("a push consumer does not support the command %s", command.Do)
}

func (p *pusher) stop() error {
	if p.replies != nil {
		if err := p.replies.Shutdown(); err != nil {
			return err
		}
	}
	return p.consumer.Shutdown()
}

// A pull consumer, which polls for messages on request.
type puller struct {
	id       string
	topic    string
	consumer rocketmq.PullConsumer
}

func newPuller(command command, selector consumer.MessageSelector, options []consumer.Option) (client, error) {
	inner, err := rocketmq.NewPullConsumer(options...)
	if err != nil {
		return nil, err
	}
	if err := inner.Subscribe(command.Topic, selector); err != nil {
		return nil, err
	}
	return &puller{command.ID, command.Topic, inner}, inner.Start()
}

func (p *puller) carryOut(command command, _ map[string]any) error {
	ctx := context.Background()
	request, err := p.consumer.Poll(ctx, time.Duration(command.WaitMs)*time.Millisecond)
	if err != nil {
		// The poll timed out without messages.
		return nil
	}
	for _, message := range request.GetMsgList() {
		delivered(p.id, message)
	}
	p.consumer.ACK(ctx, request, consumer.ConsumeSuccess)
	return p.consumer.PersistOffset(ctx, p.topic)
}

func (p *puller) stop() error {
	return p.consumer.Shutdown()
}
