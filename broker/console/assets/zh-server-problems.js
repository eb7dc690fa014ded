// The Chinese texts for diagnoses, problems and the replication layer. See zh-server.js for the notation.

// biome-ignore format: each text is on one line with its translation.
export default {
  // broker/admin/src/problems/backlogs.rs
  ' that dormant clients have missed': '（休眠客户端错过的）',
  'unconsumed messages of topic {0}{1}': '主题 {0} 的未消费消息{+1}',
  'dead letters': '死信',
  '{0} (up to {1} old)': '{+0}（最长已有 {+1}）',
  'consumer group {0} keeps disk space beyond the retention for {1}': '消费者组 {0} 在保留时间之后仍占用磁盘空间：{+1}',
  'process the messages, or give them up with {0}': '处理这些消息，或用 {+0} 放弃它们',
  'no member of consumer group {0} uses the filters {1} for topic {2} any more, so the messages that only they match become dead letters': '消费者组 {0} 已没有成员对主题 {2} 使用过滤条件 {1}，因此只与这些条件匹配的消息将成为死信',
  'start a member with such a filter and redrive the dead letters, or run `{0}`': '启动使用此类过滤条件的成员并重新投递死信，或执行 `{0}`',

  // broker/admin/src/problems/broker_group.rs
  'if `{0}` was interrupted, run it again; otherwise {1}': '如果 `{0}` 被中断，请重新执行；否则{+1}',
  'start the unreachable nodes, or repair the network between the nodes; if their site is lost, run `raftmq site promote {0}`': '启动不可达的节点，或修复节点间的网络；如果它们所在的站点已丢失，请执行 `raftmq site promote {0}`',
  'start the unreachable nodes, or repair the network between the nodes; if a majority is permanently lost, stop the others and run `raftmq cluster recover`': '启动不可达的节点，或修复节点间的网络；如果多数节点已永久丢失，请停止其余节点并执行 `raftmq cluster recover`',
  '{0} is unreachable from its peers at {1}: {2}': '其他节点无法通过 {1} 连接 {0}：{+2}',
  '{0}; if its disk is lost, start it on any machine with node_id {1} and an empty data directory': '{+0}；如果其磁盘已丢失，可在任意机器上以 node_id {1} 和空的数据目录启动它',
  '{0} is running, but its leader cannot reach it at {1}': '{0} 正在运行，但其 Leader 无法通过 {1} 连接它',
  'repair the network between the node and its leader': '修复该节点与其 Leader 之间的网络',
  'the sends of broker group {0} wait for a slow disk, because no quorum is fast': 'Broker 组 {0} 的发送在等待慢磁盘，因为磁盘正常的节点不足多数',
  'waits to be added': '正在等待加入',
  'the log of the node at {0} has the reason': '原因见 {0} 处节点的日志',
  'if it was in the lost site, start it with its data and run `raftmq site rejoin`; otherwise start it with an empty data directory, or remove it from `members`': '如果它位于丢失的站点，请使用原有数据启动它并执行 `raftmq site rejoin`；否则请以空的数据目录启动它，或将其从 `members` 中删除',
  'start it with an empty data directory, or remove it from `members`': '以空的数据目录启动它，或将其从 `members` 中删除',
  'is in the `members` setting, but is not a member': '在配置项 `members` 中，但不是成员',
  'broker group {0} has {1} {2}, and node {3} {4}': 'Broker 组 {0} 有 {1} 个{+2}，节点 {3} {+4}',
  '{0}; if it was removed, it joins only after `raftmq cluster readmit-node {1} --broker-group {2}`': '{+0}；如果它曾被移除，则需先执行 `raftmq cluster readmit-node {1} --broker-group {2}` 才能加入',
  'zone {0} has {1} of the {2} voters of {3}, so its failure stops the broker group and can lose messages': '{3} 的 {2} 个投票节点中有 {1} 个位于可用区 {0}，该可用区故障会使此 Broker 组停止服务，并可能丢失消息',
  'leader_zone of {0} is {1}, but none of its nodes is in that zone': '{0} 的 leader_zone 为 {1}，但它没有节点位于该可用区',
  'voter': '投票节点',
  'voters': '投票节点',

  // broker/admin/src/problems/clients.rs
  'consumer group {0} is concurrent, so it may process the FIFO topic {1} out of order': '消费者组 {0} 为并发消费，可能不按顺序处理顺序主题 {1} 的消息',
  'run `{0}`': '执行 `{0}`',
  'a transaction of topic {0} has been pending for {1} (overdue: {2})': '主题 {0} 有事务已未决 {+1}（超时事务数：{2}）',
  '{0} processes of consumer group {1} use the client id {2} ({3}); they claim the same queues, and only one of them gets each queue lock': '消费者组 {1} 有 {0} 个进程使用客户端 ID {2}（{3}）；它们会争用相同的队列，而每个队列锁只有一个进程能获得',
  'the move of topic {0} from {1} to {2} fails: {3}': '主题 {0} 从 {1} 到 {2} 的迁移出错：{+3}',
  '{0}. While the move is copying, `{1}` cancels it': '{+0}。迁移处于复制阶段时，可用 `{1}` 取消',

  // broker/admin/src/problems/comparison.rs
  'node {0}': '节点 {0}',
  'the nodes of {0}': '{0} 的各节点',
  'retention frees no disk space in broker group {0}, because a member still has feature level {1}, which this version does not support in a running cluster': '保留策略无法释放 Broker 组 {0} 的磁盘空间，因为有成员的功能级别仍为 {1}，而此版本不支持在运行中的集群里使用该级别',
  'restart each remaining node with this version, or remove it with `raftmq cluster remove-node`': '用此版本重启其余各节点，或用 `raftmq cluster remove-node` 将其移除',
  'broker groups': '各 Broker 组',
  'broker group {0} has no backup, but {1} has one': 'Broker 组 {0} 没有备份，而 {1} 有',
  '{0} differs between {1}: {2}': '{+1}的 {+0} 不一致：{+2}',
  'the version': '版本',
  'once you no longer need to roll back, remove feature_level from the configuration of each node, and restart it': '确定不再需要回滚后，从每个节点的配置中删除 feature_level 并重启',
  '{0} at {1}': '{+1} 为 {0}',

  // broker/admin/src/problems/node.rs
  'a write of {0} has waited for the disk for {1} ms': '{0} 的一次写入已等待磁盘 {1} 毫秒',
  'the certificate in {0} of {1}': '{1} 的证书 {0}',
  'consumers are rejected because their consumer group does not exist: {0}': '消费者被拒绝，因为其消费者组不存在：{+0}',
  '{0} rejections in {1} s': '{1} 秒内拒绝 {0} 次',
  '{0} has expired': '{+0} 已过期',
  '{0} expires in {1}': '{+0} 将在 {+1}后过期',
  'the newest backup of broker group {0} is {1} old': 'Broker 组 {0} 的最新备份是 {+1}前的',
  'clients request topics that do not exist: {0}': '客户端请求了不存在的主题：{+0}',
  '{0} (requests: {1})': '{0}（请求 {1} 次）',
  '{0} would fail to restart: {1}': '{0} 重启将会失败：{+1}',

  // broker/admin/src/problems/rejected_clients.rs
  'the last {0} {1} of client {2} were rejected: {3}': '客户端 {2} 最近 {0} 次{+1}被拒绝：{+3}',

  // broker/admin/src/problems/stranded_producers.rs
  "remoting producers ({0}) know only the leader's address of broker group {1}, so their sends fail for up to 30 s after that node stops": '{0} 个 Remoting 生产者只知道 Broker 组 {1} 的 Leader 地址，该节点停止后，它们的发送最长会失败 30 秒',

  // broker/catalog/src/monitor.rs
  'a copy of a topic with {0} bytes is quarantined, because a broker group was admitted, restored or forgotten; it may hold the only copy of some messages, so run `{1}`, and then consume or delete that topic': '由于有 Broker 组被接纳、恢复或遗忘，某主题的一个副本（{0} 字节）已被隔离；其中可能有部分消息的唯一副本，请执行 `{1}`，然后消费或删除该主题',
  'no name server lists a leader': '没有 NameServer 记录其 Leader',

  // broker/core/src/compat/shared_filters.rs
  'the members of consumer group {0} have different filters for topic {1}: {2}; a queue stops at the first message that only another member wants': '消费者组 {0} 的成员对主题 {1} 使用了不同的过滤条件：{2}；队列会停在第一条只有其他成员需要的消息处',

  // broker/core/src/service/outbox.rs
  'the sends of committed transactions to topic {0} wait in the outbox: {1}': '已提交事务发往主题 {0} 的消息正在发件箱中等待：{+1}',
  'failed to remove forwarded records: {0}': '删除已转发的记录失败：{+0}',

  // broker/core/src/tasks/clock.rs
  'the clock has jumped ahead by {0}, which retention does not count as elapsed time': '时钟向前跳变了 {+0}，保留策略不会将其计为已流逝的时间',

  // broker/core/src/tasks/disk.rs
  'topic {0} keeps {1} for {2}': '主题 {0} 保留了 {1}（{+2}）',
  'the state store and its snapshots take {0}': '状态存储及其快照占用 {0}',
  'disk usage: {0}; see `raftmq cluster disk`': '磁盘占用：{+0}；参见 `raftmq cluster disk`',

  // broker/core/src/tasks/registrar.rs
  'invalid address': '地址无效',
  'failed to register with name server {0}: {1}': '向 NameServer {0} 注册失败：{+1}',
  'no name server has the route of broker group {0}, so new clients cannot find it': '所有 NameServer 都没有 Broker 组 {0} 的路由，新客户端将找不到它',
  "{0} (check that this is a name server's `listen` port and TLS matches)": '{+0}（请确认这是 NameServer 的 `listen` 端口，且 TLS 配置一致）',

  // broker/core/src/tasks/remote_consumers.rs
  'retention keeps the consumed messages of the until-consumed topics that broker group {0} stores too, such as {1}, because it does not respond': 'Broker 组 {0} 没有响应，因此对于它也存储的、保留至消费完毕的主题（例如 {1}），已消费的消息暂不清理',

  // broker/core/src/tasks/tiering.rs
  "{0} segments are still being copied from an older broker group's folder in tiered_storage_url": '仍有 {0} 个分段正在从 tiered_storage_url 中旧 Broker 组的目录复制',

  // broker/remoting/src/connection/dispatch.rs
  'heartbeats': '心跳',
  'send-backs': '消息回退',

  // diagnostics/src/lag.rs
  'no backlog': '没有堆积',
  '; the oldest is {0} old': '；最早的一条已等待 {+0}',
  '{0} behind: {1} ready, {2} in flight ({3} redelivered), {4} waiting for a retry, {5} deferred{6}': '堆积 {+0}：{1} 条可投递，{2} 条处理中（其中 {3} 条为重新投递），{4} 条等待重试，{5} 条暂缓投递{+6}',

  // diagnostics/src/lag/diagnosis.rs
  'broker group {0} does not respond: {1}': 'Broker 组 {0} 没有响应：{+1}',
  '{0} is paused': '{0} 已暂停',
  'the permission of {0} does not allow receives': '{0} 的权限不允许接收消息',
  'no consumer of {0} is running: start one': '{0} 没有运行中的消费者：请启动一个',
  'consumers of {0} are running, but have received nothing yet: check which topic they subscribe to, and after its move restart those that keep their first list of queues': '{0} 的消费者正在运行，但尚未收到任何消息：请检查它们订阅的主题；如果该主题已迁移，请重启一直沿用最初队列列表的消费者',
  'messages are not delivered: {0}': '消息未被投递：{+0}',
  '{0} has reached its receive rate limit of {1} messages/s': '{0} 已达到 {1} 条/秒的接收限流',
  '{0} dead-lettered in {1}: consumers fail to process messages; check their logs': '{+1}内有 {+0}进入死信队列：消费者处理消息失败；请查看其日志',
  '{0} is not behind, but {1} for a retry': '{0} 没有滞后，但有 {+1}重试',
  '{0} for a retry: consumers fail to process messages; check their logs': '{+0}重试：消费者处理消息失败；请查看其日志',
  '{0} of {1} in flight {2}: consumers fail to process messages, or take longer than the invisible time': '处理中的 {+1}里有 {0} 条{+2}：消费者处理消息失败，或处理耗时超过了不可见时间',
  'is a redelivery': '是重新投递的',
  'are redeliveries': '是重新投递的',
  "{0} is not behind, but {1} before consumption: the topic's retention time was exceeded, the disk was full, or the topic was purged": '{0} 没有滞后，但{+1}，未及消费：超过了主题的保留时间、磁盘曾经写满，或主题被清空',
  ': messages that its filters do not match count as consumed': '：与其过滤条件不匹配的消息计为已消费',
  '{0} is not behind{1}': '{0} 没有滞后{+1}',
  "{0} for consumers with another filter: start a consumer for each of the group's filters, or give all consumers the same filter": '{+0}使用其他过滤条件的消费者：请为该组的每个过滤条件各启动一个消费者，或让所有消费者使用相同的过滤条件',
  'one slow consumer, {0}, has {1} of {2} and does not acknowledge: restart it, so that the other consumers take over': '慢消费者 {0} 持有 {+2}中的 {1} 条且不确认：请重启它，以便其他消费者接手',
  '{0} behind an earlier one in the same message group, which is not acknowledged': '{+0}同一消息组中更早的一条消息被确认',
  'consumers are running, but none receives from {0}': '消费者正在运行，但都没有从 {0} 接收消息',
  "queue {0} of {1} has moved to another broker group, and no pull consumer makes progress in it: restart those that keep their first list of queues, as Flink's source does": '{1} 的队列 {0} 已迁移到其他 Broker 组，且没有拉取消费者在其中取得进展：请重启一直使用最初队列列表的消费者，例如 Flink 的 Source',
  'consumers are running, but none makes progress in queue {0} of {1}: they do not subscribe to the topic, or one is stuck on a message': '消费者正在运行，但在 {1} 的队列 {0} 中都没有进展：它们未订阅该主题，或有消费者卡在某条消息上',
  'its consumers have {0} and acknowledge none: unless processing takes {1}, find out what blocks them, and restart them': '其消费者持有 {+0}，但一条也未确认：除非处理确实需要 {+1}，否则请查明阻塞原因并重启它们',
  '{0} is catching up: about {1} remaining': '{0} 正在追赶：约需 {+1}',
  'its consumers are too slow: {0} per second, and they acknowledge {1}; start more consumers': '其消费者太慢：每秒{+0}，而只确认 {1} 条；请启动更多消费者',
  'its consumers keep pace, but stay {0} behind: start more to catch up': '其消费者跟得上生产速度，但始终落后 {+0}：请启动更多消费者以追上进度',
  '{0} keeps pace: no message waits for delivery, and the oldest in flight is {1} old': '{0} 跟得上生产速度：没有消息等待投递，处理中最早的一条已有 {+1}',
  '{0} per second, {1} consumed': '每秒{+0}，{+1}被消费',
  '{0} of {1} {2} running': '{+1}中有 {0} 个{+2}运行',
  'client {0} has {1} of {2} in flight': '客户端 {0} 持有处理中的 {+2}里的 {1} 条',
  '{0} before consumption (counted since the last leader election)': '{+0}，未及消费（自上次 Leader 选举起统计）',
  'the slowest member, {0}, is {1} behind': '最慢的成员 {0} 堆积 {+1}',
  '{0} of {1} {2} deleted': '主题 {1} 的 {+0}{+2}删除',
  'filters on {0}: {1}': '{0} 上的过滤条件：{1}',
  'is': '正在',
  'are': '正在',
  'was': '已被',
  'were': '已被',

  // diagnostics/src/problem.rs
  'broker group {0} is unavailable: {1}': 'Broker 组 {0} 不可用：{+1}',
  'if its disks are intact, start its nodes. Do not start them with empty disks, because they would form an empty broker group. If a majority of the disks is lost, run `raftmq cluster recover` on a surviving one; if all are lost, run `raftmq backup restore LOCATION --broker-group {0} --data-dir DIRECTORY` (docs/guides/backup.md). To give it up, run `raftmq cluster drain-broker-group {1} --forget`. If it owns the catalog, run `raftmq catalog promote` for another broker group first': '如果磁盘完好，请启动其节点。不要用空磁盘启动，否则会组成一个空的 Broker 组。如果多数磁盘已丢失，请在幸存的磁盘上执行 `raftmq cluster recover`；如果全部丢失，请执行 `raftmq backup restore LOCATION --broker-group {0} --data-dir DIRECTORY`（docs/guides/backup.md）。如要放弃该组，请执行 `raftmq cluster drain-broker-group {1} --forget`。如果它是元数据目录所有者，请先对另一个 Broker 组执行 `raftmq catalog promote`',
  'it is starting': '它正在启动',
  'node {0} has not joined broker group {1}: {2}': '节点 {0} 尚未加入 Broker 组 {1}：{+2}',
  'broker group {0} has no leader, although all its nodes are reachable': 'Broker 组 {0} 的所有节点均可达，但没有 Leader',
  'node {0} is unreachable': '节点 {0} 不可达',
  'nodes {0} are unreachable': '节点 {0} 不可达',
  'the others have not elected one yet, which takes two seconds': '其余节点尚未选出 Leader，选举需要两秒',
  'a majority of {0} voters is needed': '需要 {0} 个投票节点中的多数在线',
  'broker group {0} has no leader: {1}, and {2}': 'Broker 组 {0} 没有 Leader：{+1}，且{+2}',
  'start the unreachable nodes with their data, or repair the network between the nodes': '使用原有数据启动不可达的节点，或修复节点间的网络',
  'start its nodes, but never with empty disks': '启动其节点，但切勿使用空磁盘',
  'run `raftmq catalog admit` at a member, or `raftmq catalog promote` if no member is left': '在某个成员上执行 `raftmq catalog admit`；如果已没有成员，则执行 `raftmq catalog promote`',
  'start a name server, and check that the leader can reach it': '启动 NameServer，并确认 Leader 能连接到它',
  'let consumers catch up, delete unused topics and consumer groups, or enlarge the disks': '让消费者追上进度，删除不用的主题和消费者组，或扩容磁盘',
  'check the disks with `raftmq doctor latency` and the kernel log': '用 `raftmq doctor latency` 和内核日志检查磁盘',
  "let the topic's consumers catch up, or raise its limit": '让该主题的消费者追上进度，或提高其上限',
  'list the entries with `raftmq cluster losses`, and restore or give up their messages': '用 `raftmq cluster losses` 列出这些日志条目，然后恢复或放弃其中的消息',
  'delete the data of the node whose log is wrong': '删除日志有误的节点上的数据',
  'replace the certificate and its key; the server reloads them within a minute': '更换证书及其私钥；服务端会在一分钟内重新加载',
  'if the node is stopped, start it; if it is running, repair the network to its peer port': '如果节点已停止，请启动它；如果正在运行，请修复通往其节点间通信端口的网络',
  "stop no other node; if this persists, check the node's disk, its CPU limit and its peer port": '不要停止其他节点；如果问题持续，请检查该节点的磁盘、CPU 限额和节点间通信端口',
  "start the nodes that it waits for, and check that they reach each other's peer ports": '启动它所等待的节点，并确认它们能互相连接节点间通信端口',
  'check the firewall and the MTU between the node and its leader, and whether either process hangs': '检查该节点与 Leader 之间的防火墙和 MTU，以及两端进程是否挂起',
  "check the node's disk, its network and its CPU limit": '检查该节点的磁盘、网络和 CPU 限额',
  'find what holds the space with `raftmq cluster disk`, or enlarge the disk': '用 `raftmq cluster disk` 查明空间被什么占用，或扩容磁盘',
  'check the kernel log and the other users of the disk, or replace the volume': '检查内核日志和使用该磁盘的其他程序，或更换存储卷',
  'start the other nodes of the broker group, and then replace the faulty volume': '启动该 Broker 组的其他节点，然后更换有故障的存储卷',
  'start the other nodes of the broker group': '启动该 Broker 组的其他节点',
  "the leader retries; check the node's log and its free disk space": 'Leader 会重试；请检查该节点的日志和磁盘剩余空间',
  'a node that differs from a quorum rebuilds its state; add or replace no node until then': '与多数派不一致的节点会重建其状态；在此之前不要添加或替换节点',
  'synchronize the clock with NTP; no restart is needed': '用 NTP 同步时钟；无需重启',
  'correct the clock, or if the broker group was down for that long, run `raftmq cluster accept-clock-jump`': '校正时钟；如果该 Broker 组确实停机了这么久，请执行 `raftmq cluster accept-clock-jump`',
  'start the name server, list it in `name_servers` on every broker, and check that they can reach it': '启动该 NameServer，将其写入每个 Broker 的 `name_servers`，并确认它们能连接到它',
  'check that its leader reaches the name servers and the peer ports of the catalog owner': '确认其 Leader 能连接 NameServer 和元数据目录所有者的节点间通信端口',
  'admit the broker group with `raftmq catalog admit`, or stop it': '用 `raftmq catalog admit` 接纳该 Broker 组，或将其停止',
  'restore the copy with `raftmq topic undelete`, and then consume or delete it': '用 `raftmq topic undelete` 恢复该副本，然后消费或删除它',
  'start the other broker group, or forget it': '启动另一个 Broker 组，或将其遗忘（forget）',
  "start the topic's broker group, free its disks, make the topic writable, or raise its limit": '启动该主题所在的 Broker 组，释放其磁盘空间，将主题设为可写，或提高其上限',
  "move the transaction's inputs into one broker group, and pin them": '将该事务的输入迁移到同一个 Broker 组并固定',
  'the source keeps retrying; give the target and the catalog owner a leader and free disk space': '源 Broker 组会持续重试；请确保目标组和元数据目录所有者都有 Leader 和剩余磁盘空间',
  'check the object store and `tiered_storage_url`; the node keeps retrying': '检查对象存储和 `tiered_storage_url`；节点会持续重试',
  'run `raftmq backup create LOCATION`, and find out why the scheduled backup fails': '执行 `raftmq backup create LOCATION`，并查明定时备份失败的原因',
  'run `raftmq backup create LOCATION`, and check that the scheduled backup covers all broker groups': '执行 `raftmq backup create LOCATION`，并确认定时备份覆盖所有 Broker 组',
  'find the noisy client with `raftmq client list`, raise `memory_limit`, or add a broker group': '用 `raftmq client list` 找出请求过多的客户端，提高 `memory_limit`，或添加 Broker 组',
  'correct this before the node restarts': '请在节点重启前修正',
  'add the other nodes to `members`, and restart the node': '将其他节点加入 `members`，然后重启该节点',
  'spread the nodes over three zones, and set `leader_zone` to one of them': '将节点分布到三个可用区，并将 `leader_zone` 设为其中之一',
  'set the same values on all nodes, and restart them one at a time': '在所有节点上设置相同的值，然后逐个重启',
  'start a producer that responds to transaction checks, or end the transactions that `raftmq transaction list` shows with `raftmq transaction commit` or `rollback`': '启动能响应事务回查的生产者，或对 `raftmq transaction list` 列出的事务执行 `raftmq transaction commit` 或 `rollback` 以结束它们',
  'finish the rollout, or use a separate consumer group for each filter': '完成发布，或为每个过滤条件使用单独的消费者组',
  'give each process its own instance name (`setInstanceName` in Java, `WithInstance` in Go)': '为每个进程设置不同的实例名（Java 用 `setInstanceName`，Go 用 `WithInstance`）',
  'correct the client or its permissions; until then it may receive nothing, or drop the messages that it fails': '修正该客户端或其权限；在此之前，它可能收不到消息，或丢弃消费失败的消息',
  'put a load balancer in front of the nodes and set `load_balancer`, or set `spare_names` if no application lists or selects queues': '在节点前部署负载均衡器并设置 `load_balancer`；如果没有应用列出或选择队列，也可以设置 `spare_names`',
  'start the consumers, or delete the subscription with `raftmq subscription delete`': '启动消费者，或用 `raftmq subscription delete` 删除该订阅',
  'start a member with that filter, or run `raftmq subscription forget-filters`': '启动使用该过滤条件的成员，或执行 `raftmq subscription forget-filters`',
  'start the server, or advertise an address that clients can reach': '启动该服务，或公布客户端能连接的地址',
  'use separate name servers or distinct topic names for each cluster': '为每个集群使用单独的 NameServer 或不同的主题名称',
  'finish the rolling upgrade, or roll it back': '完成滚动升级，或将其回滚',
  "remove the value from the configuration, or change the cluster's value with `raftmq config set`": '从配置中删除该值，或用 `raftmq config set` 修改集群的值',
  'keep that folder until the copy is complete': '复制完成之前请保留该目录',
  'register a MessageListenerOrderly in its consumers': '在其消费者中注册 MessageListenerOrderly',
  "create the topic with `raftmq topic create`, or correct the name in the client, whose address is in the server's log": '用 `raftmq topic create` 创建该主题，或修正客户端中的名称；客户端地址见服务端日志',
  'start its nodes, or repair the network between the sites; it then catches up by itself': '启动其节点，或修复站点间的网络；之后它会自动追上',
  'check the bandwidth between the sites, the disks of the standby, and recovery_bytes_per_second': '检查站点间的带宽、备用站点的磁盘以及 recovery_bytes_per_second',
  'save its unshipped messages and make it the standby with `raftmq site rejoin`': '用 `raftmq site rejoin` 保存其尚未复制的消息，并将其设为备用站点',
  "create the consumer group with `raftmq group create`, or correct the name in the client, whose address is in the broker's log": '用 `raftmq group create` 创建该消费者组，或修正客户端中的名称；客户端地址见 Broker 日志',

  // diagnostics/src/storage.rs
  'consumer group {0}': '消费者组 {0}',
  'the dead letters of consumer group {0}': '消费者组 {0} 的死信',
  'its first subscription': '等待第一个订阅',
  'its own retention': '主题自身的保留时间',
  'delayed messages and open transactions': '定时消息和未决事务',
  'the latest message of each key': '每个 Key 的最新消息',
  'its unfinished move': '迁移尚未完成',
  'a restore after its deletion': '删除后仍可恢复',
  'a broker group that does not respond': '有 Broker 组未响应',
  'an unknown reason': '未知原因',
  'consumer groups {0}': '消费者组 {0}',

  // raft-store/src/error.rs
  'the address is invalid': '地址无效',
  'no response within {0} ms': '{0} 毫秒内没有响应',
  'the server there is not a peer port (peer_listen), but for example an admin or client port': '该地址不是节点间通信端口（peer_listen），可能是管理端口或客户端端口',
  'node {0} responds at {1}': '在 {1} 响应的是节点 {0}',
  'no response from {0}: {1}': '{0} 没有响应：{+1}',
  'node {0} is not a voter of this broker group': '节点 {0} 不是本 Broker 组的投票节点',
  'node {0} has yet to apply {1} log entries; retry when it has caught up': '节点 {0} 还有 {1} 条日志未应用；请在它追上后重试',
  'node {0} is still fetching segments': '节点 {0} 仍在获取分段',
  'node {0} lags by {1} entries': '节点 {0} 落后 {1} 条日志',
  'no other voter is reachable': '没有其他可达的投票节点',
  'node {0} did not take over within {1} s': '节点 {0} 未在 {1} 秒内接任',
  'node {0} is about to stop': '节点 {0} 即将停止',
  "no quorum confirmed this node's leadership": '本节点的 Leader 身份未得到多数派确认',
  'the snapshot is not ready after a minute; the build continues': '一分钟后快照仍未就绪；构建仍在继续',
  'the broker group has no entries yet': '该 Broker 组还没有日志条目',
  'raft has stopped': 'Raft 已停止',

  // raft-store/src/feature_level.rs
  'node {0} runs raftmq {1} at feature level {2}, but its broker group uses level {3}; start it with raftmq {4} or later and do not configure a lower feature_level': '节点 {0} 运行 raftmq {1}，功能级别为 {2}，而其 Broker 组使用级别 {3}；请用 raftmq {4} 或更高版本启动它，且不要配置更低的 feature_level',

  // raft-store/src/network/mod.rs
  'heartbeat response timed out': '心跳响应超时',

  // raft-store/src/node/backup.rs
  'this node is installing a snapshot': '本节点正在安装快照',
  '{0} (see `raftmq cluster losses --broker-group NAME`; use --skip-tiered to back up without tiered messages)': '{+0}（参见 `raftmq cluster losses --broker-group NAME`；使用 --skip-tiered 可在备份时跳过分层存储中的消息）',

  // raft-store/src/node/bootstrap.rs
  'the nodes at {0} belong to different broker groups with the same name; stop the wrong ones, or remove them from `members`': '位于 {0} 的节点属于同名但不同的 Broker 组；请停止错误的节点，或将其从 `members` 中删除',
  'waiting for a node of site {0}, which has taken over': '正在等待已接管的站点 {0} 的节点',
  'waiting for {0}: a broker group is created when all initial members are up and empty': '正在等待 {0}：所有初始成员都在线且没有数据时才会创建 Broker 组',
  'this node has lost part of its log, and no member of its broker group is reachable': '本节点丢失了部分日志，且其 Broker 组没有可达的成员',
  'stop the node and delete its data, or let it join again with `raftmq cluster readmit-node {0} --broker-group {1}`': '请停止该节点并删除其数据，或用 `raftmq cluster readmit-node {0} --broker-group {1}` 让它重新加入',
  'waiting for {0} to admit this node; if this node replaces one with the same node id, the leader first checks for {1} s that the old node has stopped': '正在等待 {0} 接纳本节点；如果本节点替换的是相同 ID 的节点，Leader 会先用 {1} 秒确认旧节点已停止',
  'request timed out': '请求超时',
  "site {0} has taken over from this node's broker group": '站点 {0} 已接管本节点的 Broker 组',
  'this node is rebuilding its state': '本节点正在重建状态',
  'this node is fetching missing data: {0} of about {1} MiB': '本节点正在获取缺失的数据：已获取 {0} MiB，共约 {1} MiB',
  'this node is not a voter of its broker group': '本节点不是其 Broker 组的投票节点',
  'this node is the leader, but a quorum has not responded recently': '本节点是 Leader，但最近未得到多数派的响应',
  'this node has had no recent contact with a leader': '本节点最近未与 Leader 取得联系',
  'this node has yet to apply {0} log entries': '本节点还有 {0} 条日志未应用',
  'the broker group has lost entries that were committed, up to {0}': '该 Broker 组丢失了已提交的日志条目，直到索引 {0}',

  // raft-store/src/node/free_space.rs
  "the disk of {0} is full: this node stores nothing until space is freed, then resumes automatically; delete other programs' files or enlarge the disk": '{0} 所在的磁盘已满：释放空间之前本节点不再存储任何数据，之后会自动恢复；请删除其他程序的文件，或扩容磁盘',

  // raft-store/src/node/install.rs
  'failed to install a snapshot: {0}': '安装快照失败：{+0}',
  'the node is stopping': '节点正在停止',
  '{0} lacks log entry {1}, of which this node may have the last copy': '{0} 缺少日志条目 {1}，本节点上的可能是最后一个副本',
  'the state store from {0} is corrupt: {1}': '来自 {0} 的状态存储已损坏：{+1}',
  '{0} was corrupted in transit': '{0} 在传输中损坏',

  // raft-store/src/node/leadership.rs
  'another node is the leader': 'Leader 是另一个节点',

  // raft-store/src/node/membership.rs
  'this node is no longer the leader of the broker group; try again': '本节点已不是该 Broker 组的 Leader；请重试',
  'the previous membership change is not committed yet; try again': '上一次成员变更尚未提交；请重试',
  'node {0} is not a member of this broker group': '节点 {0} 不是本 Broker 组的成员',
  'membership change failed: {0}': '成员变更失败：{+0}',
  'join request exceeds the {0}-byte limit': '加入请求超过 {0} 字节的上限',
  'node {0} belongs to broker group {1} in cluster {2}': '节点 {0} 属于集群 {2} 的 Broker 组 {1}',
  'node {0} is not a member of broker group {1}': '节点 {0} 不是 Broker 组 {1} 的成员',
  'node {0} has lost its data, and a broker group of two nodes has no quorum without it; start it with its old data or, if that is permanently lost, stop both nodes and run `raftmq cluster recover --data-dir` on the data directory of node {1}': '节点 {0} 的数据已丢失，两节点的 Broker 组缺少它就无法形成多数派；请使用原有数据启动它；如果数据已永久丢失，请停止两个节点，并对节点 {1} 的数据目录执行 `raftmq cluster recover --data-dir`',
  'the broker group has no leader and needs a quorum of nodes running with their data to elect one; if that data is permanently lost, run `raftmq cluster recover`': '该 Broker 组没有 Leader，需要多数节点带着数据运行才能选举；如果数据已永久丢失，请执行 `raftmq cluster recover`',
  'node {0} is not the leader': '节点 {0} 不是 Leader',
  'a membership change is in progress': '正在进行成员变更',
  'node {0} is being added to the broker group': '节点 {0} 正在加入该 Broker 组',
  'node {0} was removed from the broker group': '节点 {0} 已从该 Broker 组移除',
  'a standby site needs feature level {0}, but the broker group has level {1}; complete its upgrade': '备用站点需要功能级别 {0}，而该 Broker 组的级别为 {1}；请完成其升级',
  'the leader cannot reach node {0}: {1}; check its address in `members`': 'Leader 无法连接节点 {0}：{+1}；请检查它在 `members` 中的地址',
  'node {0} has the data of a member, but node {1} leads without it; if it was removed, start it with an empty data directory': '节点 {0} 带有成员的数据，但 Leader 节点 {1} 的成员中没有它；如果它已被移除，请以空的数据目录启动它',
  'this node is unreachable at its address {0}': '无法通过地址 {0} 连接本节点',
  'another node is being replaced': '正在替换另一个节点',
  'node id {0} is taken by the node at {1}; give this node a unique node_id and an empty data directory': '节点 ID {0} 已被位于 {1} 的节点占用；请为本节点设置唯一的 node_id 和空的数据目录',
  'the process with node id {0} accepts connections at {1} but does not respond; stop it first': '节点 ID 为 {0} 的进程在 {1} 接受连接，但没有响应；请先停止它',
  'node {0} is still being removed; try again when it has left': '节点 {0} 仍在移除中；请在它退出后重试',
  '`members` names only this node, which would create a second broker group after losing its disk': '`members` 中只有本节点，其磁盘丢失后会创建出第二个 Broker 组',
  'node {0} is being {1}; wait until that finishes (see `raftmq cluster status`), or remove that node': '节点 {0} 正在{+1}；请等待其完成（参见 `raftmq cluster status`），或移除该节点',
  'it is the last voter': '它是最后一个投票节点',
  'without node {0} the broker group would have {1} voters, of which {2} must be up to date, but only {3} are: {4}': '去掉节点 {0} 后，该 Broker 组将有 {1} 个投票节点，其中须有 {2} 个已追上进度，但目前只有 {3} 个：{+4}',
  'broker group {0} has no node in site {1}; see `raftmq site status`': 'Broker 组 {0} 在站点 {1} 没有节点；参见 `raftmq site status`',
  'broker group {0} needs a majority of site {1} that lags by at most {2}, but {3}; wait until `raftmq site status` shows no lag': 'Broker 组 {0} 要求站点 {1} 的多数节点落后不超过 {2}，但{+3}；请等到 `raftmq site status` 显示不再落后',
  'added': '加入',
  'removed': '退出',

  // raft-store/src/node/mod.rs
  'site {0} has taken over, so this node serves no client': '站点 {0} 已接管，因此本节点不再服务客户端',

  // raft-store/src/node/monitor.rs
  'the leader gets no response to its heartbeats': 'Leader 的心跳没有得到响应',

  // raft-store/src/node/progress/follower.rs
  'this node stepped down as leader because its writes waited for {0} ms, and avoids the role until it has been healthy for a minute': '本节点的写入等待了 {0} 毫秒，因此让出了 Leader，并且在保持健康一分钟之前不再担任',
  'this node receives heartbeats, but its requests do not reach the leader': '本节点能收到心跳，但其请求到达不了 Leader',

  // raft-store/src/node/propose.rs
  'this node is not the leader': '本节点不是 Leader',
  'leadership was lost before the outcome was known': '在得知结果之前失去了 Leader 身份',
  'proposal of {0} bytes exceeds the log entry limit of {1} bytes': '提案有 {0} 字节，超过日志条目 {1} 字节的上限',
  'the commit would take {0}, but only {1} are left': '提交需要 {0}，但只剩 {1}',
  'this operation requires feature level {0}, but the broker group has level {1}; upgrade all its nodes first (see `raftmq cluster status`)': '此操作需要功能级别 {0}，而该 Broker 组的级别为 {1}；请先升级其所有节点（参见 `raftmq cluster status`）',
  'this node is stopping: {0}': '本节点正在停止：{+0}',

  // raft-store/src/node/read.rs
  'timed out reading log entry {0} from peers': '从其他节点读取日志条目 {0} 超时',
  'log entry {0} is not on this disk': '日志条目 {0} 不在此磁盘上',

  // raft-store/src/node/recovery/rebuild.rs
  'its state store is corrupt ({0})': '其状态存储已损坏（{+0}）',
  'its state differs from node {0} at entry {1}': '其状态在日志条目 {1} 处与节点 {0} 不一致',
  'this node is rebuilding its state, because {0}': '本节点正在重建状态，因为{+0}',
  'this node has applied entry {0}, but {1} is needed': '本节点已应用到日志条目 {0}，但需要 {1}',

  // raft-store/src/node/recovery/startup_log_server.rs
  'this node is starting and is waiting for a peer': '本节点正在启动，并在等待其他节点',

  // raft-store/src/node/recovery/unverified_tail.rs
  'the log tail may be lost; this node starts no election until a leader or all other voters have reported their log positions': '日志尾部可能已丢失；在 Leader 或其他所有投票节点报告其日志位置之前，本节点不会发起选举',
  'this node may have lost its log tail, and the candidate may lack those entries too': '本节点可能丢失了日志尾部，而 Candidate 可能也缺少这些条目',

  // raft-store/src/node/server/mod.rs
  'is not admitted to the broker group with its current volume': '尚未以当前的存储卷被该 Broker 组接纳',
  'cannot vote until the broker group has confirmed its identity': '在 Broker 组确认其身份之前不能投票',
  'node {0} {1}': '节点 {0} {+1}',
  'this node cannot lead: its log tail may be lost, or its state has diverged': '本节点不能担任 Leader：其日志尾部可能已丢失，或其状态已不一致',

  // raft-store/src/node/standby.rs
  'no node of standby site {0} follows {1}': '备用站点 {0} 没有节点在跟随 {1}',
  'older messages, which it is copying': '较早的消息（正在复制）',
  'the last {0} s': '最近 {0} 秒的数据',
  'standby site {0} of {1} lacks {2}': '{1} 的备用站点 {0} 缺少{+2}',

  // raft-store/src/node/succession.rs
  'is not a member of that broker group': '不是该 Broker 组的成员',
  'is in the active site; after the loss of a quorum there, run `raftmq cluster recover`': '位于主站点；如果主站点失去了多数派，请执行 `raftmq cluster recover`',
  'still has a leader; run `raftmq site switch`, which loses nothing': '仍有 Leader；请执行 `raftmq site switch`，它不会丢失数据',
  'has not copied all data; stop it, and run `raftmq cluster recover` on what it has': '尚未复制全部数据；请停止它，并对其现有数据执行 `raftmq cluster recover`',
  'node {0} of {1} {2}': '{1} 的节点 {0} {+2}',
  'node {0} of {1} knows no successor of broker group {2}, and keeps its data': '{1} 的节点 {0} 不知道 Broker 组 {2} 的接替者，因此保留其数据',

  // raft-store/src/node/timekeeping.rs
  "this node's clock is {0} s {1} the time of its broker group, which it uses instead": '本节点的时钟比其 Broker 组的时间{+1} {0} 秒，因此改用 Broker 组的时间',
  'ahead of': '快',
  'behind': '慢',

  // raft-store/src/objects.rs
  'no progress for {0} s': '{0} 秒内没有进展',

  // raft-store/src/segments/mod.rs
  'log entries before index {0} have expired': '索引 {0} 之前的日志条目已过期',
  'no reachable node has log entry {0}': '可达的节点都没有日志条目 {0}',
  'failed to read log entry {0} locally ({1}), and no peer is reachable': '在本地读取日志条目 {0} 失败（{+1}），且没有其他可达的节点',
  'entries are not consecutive from index {0}': '日志条目从索引 {0} 起不连续',

  // raft-store/src/segments/peers.rs
  'peer request timed out': '节点间请求超时',
  'the disk is nearly full': '磁盘即将写满',

  // raft-store/src/segments/repair.rs
  '{0} log entries, the first at index {1}, are corrupt or missing on every node and in the object store': '有 {0} 条日志（第一条的索引为 {1}）在所有节点和对象存储中都已损坏或缺失',
  'no reachable node has it': '可达的节点都没有它',
  'log entry {0} is corrupt or missing on this node and not repaired yet: {1}': '日志条目 {0} 在本节点上损坏或缺失，尚未修复：{+1}',
  'the segment has entries that are not applied yet': '该分段中有尚未应用的日志条目',
  'the log was truncated': '日志已被截断',

  // raft-store/src/segments/tiered.rs
  'older messages are in an object store, but tiered_storage_url is not set': '较早的消息在对象存储中，但未设置 tiered_storage_url',
  'log entry {0} is corrupt in {1} in {2}': '日志条目 {0} 在 {2} 的 {1} 中已损坏',
  '{0} already holds a different log entry {1}, so this broker group runs on an older copy of its disks; start it on the newest disks, or give it its own folder with `raftmq cluster recover`': '{0} 中已有不同的日志条目 {1}，说明本 Broker 组运行在较旧的磁盘副本上；请用最新的磁盘启动它，或用 `raftmq cluster recover` 为它分配单独的目录',
  '{0} differs from the uploaded data': '{0} 与上传的数据不一致',
  'this node does not see {0} with {1} bytes; mount the object store or restore the object (docs/guides/tiered-storage.md)': '本节点看不到大小为 {1} 字节的 {0}；请挂载对象存储，或恢复该对象（docs/guides/tiered-storage.md）',
  'older messages could not be {0} in object store {1}: {2}': '无法在对象存储 {1} 中{+0}较早的消息：{+2}',
  'older messages are in {0}, which is slow to respond': '较早的消息在 {+0} 中，其响应缓慢',
  'an object store': '对象存储',
  'read': '读取',
  'written': '写入',
  'deleted': '删除',
};
