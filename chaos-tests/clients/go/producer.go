package main

import (
	"context"
	"strings"
	"sync"
	"time"

	rmq "github.com/apache/rocketmq-clients/golang/v5"
)

// A producer for every message type that the client supports.
type sender struct {
	id       string
	producer rmq.Producer
	// Transaction decisions by message body: one for the send, then one for each check.
	decisions map[string][]string
	lock      sync.Mutex
}

func newProducer(command command) (client, error) {
	sender := &sender{id: command.ID, decisions: map[string][]string{}}
	// A producer without a topic never finishes starting.
	options := []rmq.ProducerOption{rmq.WithTopics(command.Topic)}
	if command.Transactions {
		options = append(options, rmq.WithTransactionChecker(&rmq.TransactionChecker{Check: sender.check}))
	}
	command.Group = ""
	producer, err := rmq.NewProducer(config(command), options...)
	if err != nil {
		return nil, err
	}
	sender.producer = producer
	err = producer.Start()
	// The client has a data race: it applies one broker's retry policy (`applySettingsCommand`) while it encodes its
	// settings for the next broker. Start again with a new producer, as docs/reference/compatibility.md advises.
	if err != nil && strings.Contains(err.Error(), "TelemetryCommand: size mismatch") {
		return newProducer(command)
	}
	return sender, err
}

func (s *sender) check(message *rmq.MessageView) rmq.TransactionResolution {
	event := describe(message)
	event["id"] = s.id
	write(event)
	return s.decide(toText(message.GetBody()))
}

func (s *sender) decide(body string) rmq.TransactionResolution {
	s.lock.Lock()
	defer s.lock.Unlock()
	left := s.decisions[body]
	if len(left) == 0 {
		return rmq.UNKNOWN
	}
	s.decisions[body] = left[1:]
	switch left[0] {
	case "commit":
		return rmq.COMMIT
	case "rollback":
		return rmq.ROLLBACK
	}
	return rmq.UNKNOWN
}

func (s *sender) carryOut(command command, answer object) error {
	ctx := context.Background()
	if command.Do == "recall" {
		id, err := s.producer.Recall(ctx, command.Topic, command.Handle)
		answer["message_id"] = id
		return err
	}
	message, err := message(command)
	if err != nil {
		return err
	}
	var receipts []*rmq.SendReceipt
	switch command.How {
	case "async":
		done := make(chan error, 1)
		s.producer.SendAsync(ctx, message, func(_ context.Context, got []*rmq.SendReceipt, err error) {
			receipts = got
			done <- err
		})
		err = <-done
	case "transaction":
		receipts, err = s.sendInTransaction(ctx, command, message)
	default:
		receipts, err = s.producer.Send(ctx, message)
	}
	if err != nil {
		return err
	}
	answer["message_id"] = receipts[0].MessageID
	answer["recall_handle"] = receipts[0].RecallHandle
	return nil
}

func (s *sender) sendInTransaction(
	ctx context.Context, command command, message *rmq.Message,
) ([]*rmq.SendReceipt, error) {
	s.lock.Lock()
	s.decisions[command.Bodies[0]] = command.Decisions
	s.lock.Unlock()
	transaction := s.producer.BeginTransaction()
	receipts, err := s.producer.SendWithTransaction(ctx, message, transaction)
	if err != nil {
		return nil, err
	}
	switch s.decide(command.Bodies[0]) {
	case rmq.COMMIT:
		err = transaction.Commit()
	case rmq.ROLLBACK:
		err = transaction.RollBack()
	}
	return receipts, err
}

func message(command command) (*rmq.Message, error) {
	message := &rmq.Message{Topic: command.Topic, Body: toBytes(command.Bodies[0]), LiteTopic: command.LiteTopic}
	if command.Tag != "" {
		message.SetTag(command.Tag)
	}
	if command.Keys != "" {
		message.SetKeys(strings.Fields(command.Keys)...)
	}
	for name, value := range command.Properties {
		message.AddProperty(name, value)
	}
	if command.DeliverAtMs != 0 {
		message.SetDelayTimestamp(time.UnixMilli(command.DeliverAtMs))
	}
	if command.MessageGroup != "" {
		message.SetMessageGroup(command.MessageGroup)
	}
	if command.Priority != nil {
		return message, message.SetPriority(*command.Priority)
	}
	return message, nil
}

func (s *sender) stop() error {
	return s.producer.GracefulStop()
}
