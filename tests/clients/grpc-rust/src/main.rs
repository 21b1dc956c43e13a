//! Typical uses of the 5.x client for Rust. The arguments are the brokers, each as
//! HOST:PORT:GRPCPORT.
//!
//! Prints PASS or FAIL for each scenario, and at the end "N passed, N failed".

use std::collections::BTreeSet;
use std::error::Error;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::ExitCode;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use rocketmq::conf::{ClientOption, ProducerOption, SimpleConsumerOption};
use rocketmq::model::common::{FilterExpression, FilterType};
use rocketmq::model::message::{MessageBuilder, MessageView};
use rocketmq::model::transaction::{Transaction, TransactionResolution};
use rocketmq::{Producer, SimpleConsumer};

type Outcome<T = ()> = Result<T, Box<dyn Error>>;

/// A wait for messages fails if no message has arrived for this long.
const PATIENCE: Duration = Duration::from_secs(180);

fn now() -> Duration {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default()
}

/// Creates a topic on every broker, with the request that mqadmin sends.
fn create(name: &str, kind: &str) -> Outcome<String> {
    let topic = format!("T_{}_rust_{name}", std::process::id());
    let header = format!(
        r#"{{"code":17,"flag":0,"language":"OTHER","opaque":1,"version":409,"extFields":{{"topic":"{topic}","readQueueNums":"4","writeQueueNums":"4","perm":"6","defaultTopic":"TBW102","topicFilterType":"SINGLE_TAG","order":"false","attributes":"+message.type={kind}"}}}}"#
    );
    for broker in std::env::args().skip(1) {
        let (address, _) = broker
            .rsplit_once(':')
            .ok_or("a broker has no port for gRPC")?;
        let mut connection = TcpStream::connect(address)?;
        let size = u32::try_from(header.len())?;
        connection.write_all(
            &[
                &(4 + size).to_be_bytes()[..],
                &size.to_be_bytes(),
                header.as_bytes(),
            ]
            .concat(),
        )?;

        let mut length = [0; 4];
        connection.read_exact(&mut length)?;
        let mut answer = vec![0; u32::from_be_bytes(length) as usize];
        connection.read_exact(&mut answer)?;
        let answer = String::from_utf8_lossy(&answer[4..]).into_owned();
        if !answer.contains(r#""code":0"#) {
            return Err(answer.into());
        }
    }

    Ok(topic)
}

fn has_default_timeouts() -> bool {
    std::env::var_os("DEFAULT_TIMEOUTS").is_some()
}

fn options() -> ClientOption {
    let broker = std::env::args().nth(1).unwrap_or_default();
    let parts: Vec<&str> = broker.split(':').collect();
    let mut options = ClientOption::default();
    options.set_access_url(format!("{}:{}", parts[0], parts[parts.len() - 1]));
    options.set_enable_tls(false);
    // The default of 3 s is too short for a busy machine.
    if !has_default_timeouts() {
        options.set_timeout(Duration::from_secs(30));
    }
    // Keep long polls short, because each `receive` call polls only one queue, and that queue may
    // stay empty forever.
    options.set_long_polling_timeout(Duration::from_secs(2));
    options
}

async fn producer(topic: &str) -> Outcome<Producer> {
    let mut settings = ProducerOption::default();
    settings.set_topics(vec![topic]);
    let mut producer = Producer::new(settings, options())?;
    producer.start().await?;
    Ok(producer)
}

/// Receives and acknowledges `count` messages.
async fn receive(topic: &str, tags: &str, count: usize) -> Outcome<Vec<MessageView>> {
    let mut settings = SimpleConsumerOption::default();
    settings.set_topics(vec![topic]);
    settings.set_consumer_group(format!("G{topic}"));
    let mut consumer = SimpleConsumer::new(settings, options())?;
    consumer.start().await?;
    let filter = FilterExpression::new(FilterType::Tag, tags);
    let mut found = Vec::new();
    let mut last = Instant::now();

    while found.len() < count {
        if last.elapsed() > PATIENCE {
            return Err(format!("{} of {count} messages came", found.len()).into());
        }
        let messages = match consumer.receive(topic, &filter).await {
            // This client's request deadline equals the long-poll time. The broker ends an empty
            // poll half a second before that deadline, but on a busy machine the client may still
            // time out.
            Err(error)
                if !has_default_timeouts() && error.to_string().contains("Timeout expired") =>
            {
                continue;
            }
            result => result?,
        };
        for message in messages {
            consumer.ack(&message).await?;
            found.push(message);
            last = Instant::now();
        }
    }

    consumer.shutdown().await?;
    Ok(found)
}

fn bodies(messages: &[MessageView]) -> Vec<String> {
    let text = |message: &MessageView| String::from_utf8_lossy(message.body()).into_owned();
    messages.iter().map(text).collect()
}

fn same<T: PartialEq + std::fmt::Debug>(found: T, expected: T) -> Outcome {
    if found == expected {
        Ok(())
    } else {
        Err(format!("{found:?}, not {expected:?}").into())
    }
}

async fn simple() -> Outcome {
    let topic = create("simple", "NORMAL")?;
    let producer = producer(&topic).await?;
    for number in 0..40 {
        let message = MessageBuilder::builder()
            .set_topic(&topic)
            .set_tag(["a", "b", "c"][number % 3])
            .set_keys(vec![format!("key{number}")])
            .set_body(number.to_string().into_bytes())
            .build()?;
        producer.send(message).await?;
    }
    producer.shutdown().await?;
    let found = receive(&topic, "a || b", 27).await?;
    let expected = (0..40).filter(|n| n % 3 < 2).map(|n: usize| n.to_string());
    same(
        bodies(&found).into_iter().collect::<BTreeSet<_>>(),
        expected.collect(),
    )
}

/// Tests batches. The Rust client is the only one that sends several messages in one request.
async fn batch() -> Outcome {
    let topic = create("batch", "NORMAL")?;
    let producer = producer(&topic).await?;
    let mut messages = Vec::new();
    for number in 0..10 {
        let body = number.to_string().into_bytes();
        messages.push(
            MessageBuilder::builder()
                .set_topic(&topic)
                .set_tag("a")
                .set_body(body)
                .build()?,
        );
    }

    let receipts = producer.batch_send(messages).await?;
    let ids: BTreeSet<String> = receipts
        .iter()
        .map(|receipt| receipt.message_id().to_owned())
        .collect();
    same(ids.len(), 10)?;
    producer.shutdown().await?;
    let found = receive(&topic, "*", 10).await?;

    same(
        found
            .iter()
            .map(|message| message.message_id().to_owned())
            .collect(),
        ids,
    )
}

async fn ordered() -> Outcome {
    let topic = create("ordered", "FIFO")?;
    let producer = producer(&topic).await?;
    for number in 10..30 {
        let body = number.to_string().into_bytes();
        producer
            .send(MessageBuilder::fifo_message_builder(&topic, body, "one").build()?)
            .await?;
    }
    producer.shutdown().await?;
    let found = receive(&topic, "*", 20).await?;
    same(
        bodies(&found),
        (10..30).map(|number| number.to_string()).collect(),
    )
}

async fn delayed() -> Outcome {
    let topic = create("delayed", "DELAY")?;
    let producer = producer(&topic).await?;
    let due = now().as_secs() + 6;
    producer
        .send(
            MessageBuilder::delay_message_builder(&topic, b"late".to_vec(), i64::try_from(due)?)
                .build()?,
        )
        .await?;
    producer.shutdown().await?;
    same(
        bodies(&receive(&topic, "*", 1).await?),
        vec!["late".to_owned()],
    )?;

    if now().as_secs() < due {
        Err("the message came too early".into())
    } else {
        Ok(())
    }
}

async fn transactions() -> Outcome {
    let topic = create("transactions", "TRANSACTION")?;
    let mut settings = ProducerOption::default();
    settings.set_topics(vec![&topic]);
    let commit = Box::new(|_, _| TransactionResolution::COMMIT);
    let mut producer = Producer::new_transaction_producer(settings, options(), commit)?;
    producer.start().await?;

    for body in ["committed", "rolled back", "asked"] {
        let message = MessageBuilder::transaction_message_builder(&topic, body.as_bytes().to_vec())
            .build()?;
        let transaction = producer.send_transaction_message(message).await?;
        match body {
            "committed" => transaction.commit().await?,
            "rolled back" => transaction.rollback().await?,
            _ => {}
        }
    }

    let mut found = bodies(&receive(&topic, "*", 2).await?);
    found.sort();
    same(found, vec!["asked".to_owned(), "committed".to_owned()])?;
    Ok(producer.shutdown().await?)
}

/// Runs a scenario and prints its result. Returns whether it failed.
async fn run(name: &str, scenario: impl Future<Output = Outcome>) -> bool {
    let began = Instant::now();
    let outcome = scenario.await;
    match &outcome {
        Ok(()) => println!("PASS {name} {}", began.elapsed().as_millis()),
        Err(error) => println!("FAIL {name} {error}"),
    }
    outcome.is_err()
}

#[tokio::main]
async fn main() -> ExitCode {
    let results = if has_default_timeouts() {
        vec![run("simple", simple()).await]
    } else {
        <[bool; 5]>::from(tokio::join!(
            run("simple", simple()),
            run("batch", batch()),
            run("ordered", ordered()),
            run("delayed", delayed()),
            run("transactions", transactions()),
        ))
        .to_vec()
    };
    let failed = results.iter().filter(|failed| **failed).count();
    println!("{} passed, {failed} failed", results.len() - failed);
    ExitCode::from(u8::from(failed > 0))
}
