//! Writes and reads a key. Usage: hello [ENDPOINT,...]
#![allow(clippy::print_stdout)]
#[tokio::main]
async fn main() -> Result<(), nezha_client::ClientError> {
    let endpoints = std::env::args().nth(1).unwrap_or("127.0.0.1:7379".into());
    let client = nezha_client::Client::connect(endpoints.split(','), Default::default())?;
    client.put("greeting", "hello").await?;
    println!("{:?}", client.get("greeting").await?);
    Ok(())
}
