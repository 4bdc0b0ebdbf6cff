//! Opens two accounts, and moves money between them in a transaction. Usage: bank ENDPOINT,... AMOUNT
#![allow(clippy::print_stdout)]

use anyhow::{Context, Result, bail};
use nezha_client::{Client, ClientOptions, Transaction};

#[tokio::main]
async fn main() -> Result<()> {
    let args: Vec<String> = std::env::args().collect();
    let [_, endpoints, amount] = &args[..] else {
        bail!("usage: bank ENDPOINT,... AMOUNT")
    };
    let amount = amount.parse()?;
    let client = Client::connect(endpoints.split(','), ClientOptions::default())?;
    client.put_many([("bank/ada", "100"), ("bank/bob", "0")]).await?;
    client
        .transaction(async |txn| transfer(txn, amount).await)
        .await?;
    for row in client.scan_prefix("bank/").await? {
        println!("{}: {}", row.key.escape_ascii(), row.value.escape_ascii());
    }
    Ok(())
}

/// Runs again if another client changes one of the accounts before the commit. An error cancels all writes.
async fn transfer(txn: &mut Transaction, amount: u64) -> Result<()> {
    let (from, to) = (balance(txn, "bank/ada").await?, balance(txn, "bank/bob").await?);
    let rest = from.checked_sub(amount).context("not enough money")?;
    txn.put("bank/ada", rest.to_string());
    txn.put("bank/bob", (to + amount).to_string());
    Ok(())
}

async fn balance(txn: &mut Transaction, account: &'static str) -> Result<u64> {
    let value = txn.get(account).await?.context("no such account")?;
    Ok(str::from_utf8(&value)?.parse()?)
}
