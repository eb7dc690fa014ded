<?xml version="1.0" encoding="UTF-8"?>
<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>

  <parent>
    <groupId>raftmq</groupId>
    <artifactId>ecosystem</artifactId>
    <version>1</version>
  </parent>

  <artifactId>connect</artifactId>

  <dependencies>
    <!-- The client and admin library, in the version that RocketMQ Connect uses. -->
    <dependency>
      <groupId>org.apache.rocketmq</groupId>
      <artifactId>rocketmq-tools</artifactId>
      <version>4.9.5</version>
    </dependency>
  </dependencies>
</project>
