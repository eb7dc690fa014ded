<?xml version="1.0" encoding="UTF-8"?>
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>

  <groupId>raftmq</groupId>
  <artifactId>raftmq-load-balancer-test</artifactId>
  <version>1</version>
  <name>The libraries of Producers.java, which runs from its source</name>

  <properties>
    <rocketmq.client.version>5.5.1</rocketmq.client.version>
  </properties>

  <dependencies>
    <!-- In version 4, the client alone lacks the classes that sign requests. -->
    <dependency>
      <groupId>org.apache.rocketmq</groupId>
      <artifactId>rocketmq-tools</artifactId>
      <version>${rocketmq.client.version}</version>
    </dependency>
  </dependencies>
</project>
