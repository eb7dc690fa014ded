apiVersion: v2
name: raftmq
description: A Raft-replicated, RocketMQ-compatible message broker
type: application
version: 0.5.0
# The default image tag. deploy/check.sh compares it with the version in Cargo.toml.
appVersion: 0.5.0
# Required for StatefulSet start ordinals and the pod-index label.
kubeVersion: ">=1.28.0-0"
