# Two masters with a slave each, for Apache's image. Each service is written in another of the usual ways.
x-jvm: &jvm
  JAVA_OPT_EXT: -server -Xms512m -Xmx512m

services:
  namesrv1:
    image: apache/rocketmq:5.3.1
    command: sh mqnamesrv
    environment: *jvm
    volumes: [namesrv1-logs:/home/rocketmq/logs]

  namesrv2:
    image: apache/rocketmq:5.3.1
    entrypoint: [sh, mqnamesrv]

  broker-a:
    image: apache/rocketmq:5.3.1
    command: sh mqbroker -c /home/rocketmq/rocketmq-5.3.1/conf/broker.conf
    environment:
      <<: *jvm
      NAMESRV_ADDR: namesrv1:9876;namesrv2:9876
    volumes:
    - ./broker-a.conf:/home/rocketmq/rocketmq-5.3.1/conf/broker.conf
    - broker-a:/home/rocketmq/store
    - broker-a-logs:/home/rocketmq/logs
    depends_on: [namesrv1, namesrv2]

  # The path is relative to the working directory of Apache's image.
  broker-a-s:
    image: apache/rocketmq:5.3.1
    command: ./mqbroker -c ../conf/broker.conf
    environment:
      JAVA_OPT_EXT: -Xmx512m -Drocketmq.namesrv.addr=namesrv1:9876;namesrv2:9876
    volumes:
    - ./broker-a-s.conf:/home/rocketmq/rocketmq-5.3.1/conf/broker.conf:ro
    - broker-a-s:/home/rocketmq/store
    depends_on: [broker-a]

  broker-b:
    image: apache/rocketmq:5.3.1
    user: "0"
    command: sh -c 'sleep 10 && sh mqbroker -n "$$NAME_SERVERS" -c /etc/broker.conf'
    environment:
      NAME_SERVERS: namesrv1:9876;namesrv2:9876
    volumes:
    - ./broker-b.conf:/etc/broker.conf
    - broker-b:/home/rocketmq/store

  # The file is one of the image's own.
  broker-b-s:
    image: apache/rocketmq:5.3.1
    user: root
    command: [sh, mqbroker, -n, "namesrv1:9876;namesrv2:9876", -c, ../conf/2m-2s-sync/broker-b-s.properties]
    volumes: [broker-b-s:/root/store]

volumes:
  namesrv1-logs:
  broker-a:
  broker-a-logs:
  broker-a-s:
  broker-b:
  broker-b-s:
