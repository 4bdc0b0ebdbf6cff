//! Writes, reads and watches a key. Usage: hello [ENDPOINT,...]
#![allow(clippy::print_stdout)]

use nezha_client::etcd::WatchCreateRequest;
use nezha_client::{Client, ClientError, ClientOptions, Condition, Consistency};

#[tokio::main]
async fn main() -> Result<(), ClientError> {
    let endpoints = std::env::args().nth(1).unwrap_or("127.0.0.1:7379".into());
    let client = Client::connect(endpoints.split(','), ClientOptions::default())?;
    let first = client.put("greeting", "hello", Condition::None).await?;

    // Compare-and-swap: only one of two writes with the same condition succeeds.
    let unchanged = Condition::ModRevision(first.mod_revision);
    for value in ["hi", "hey"] {
        let put = client.put("greeting", value, unchanged).await?;
        println!("wrote {value}: {}", put.succeeded);
    }

    let read = client.get("greeting", Consistency::Linearizable).await?;
    println!("now: {:?}", read.found.map(|found| found.value));

    // A watch can start in the past.
    let mut watch = client.watch(WatchCreateRequest::prefix("greeting", first.mod_revision));
    let event = watch.next_events().await?.remove(0);
    println!("at first: {:?}", event.kv.map(|kv| kv.value));
    Ok(())
}
