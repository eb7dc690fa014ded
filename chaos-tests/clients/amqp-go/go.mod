module raftmq/amqp

go 1.24

require github.com/Azure/go-amqp v1.5.1
