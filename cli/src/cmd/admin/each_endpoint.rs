use nezha_api::ClientError;
use serde_json::{Value, json};

use crate::args::Format;
use crate::context::Context;
use crate::error::CliError;
use crate::output::{format_table, print, print_json_list, print_line};

/// Names of a result in the output.
pub struct Names {
    /// Key in JSON.
    pub key: &'static str,
    /// Column of the table.
    pub column: &'static str,
    /// Text between endpoint and result.
    pub text: &'static str,
}

/// Calls one endpoint after the other, and prints the results. Returns the first error, after trying all.
pub async fn print_each<T: Into<Value>>(
    context: &Context,
    names: Names,
    call: impl AsyncFn(&str) -> Result<T, ClientError>,
) -> Result<(), CliError> {
    let mut results: Vec<(&String, Value)> = Vec::new();
    let mut failed: Option<CliError> = None;
    for endpoint in &context.endpoints {
        match call(endpoint).await {
            Ok(result) => results.push((endpoint, result.into())),
            Err(error) => {
                let error = CliError::from(error);
                match &failed {
                    Some(_) => nezha_api::errln!("{error}"),
                    None => failed = Some(error),
                }
            }
        }
    }
    let text = |result: &Value| result.as_str().map_or_else(|| result.to_string(), str::to_owned);
    let format = context.plain_format();
    match format {
        Format::Json | Format::Jsonl => {
            let item = |(endpoint, result)| json!({ "endpoint": endpoint, names.key: result });
            let items: Vec<Value> = results.into_iter().map(item).collect();
            print_json_list(format, &items)?;
        }
        Format::Table => {
            let row = |(endpoint, result): &(&String, Value)| vec![(*endpoint).clone(), text(result)];
            let rows = results.iter().map(row).collect();
            print(format_table(format, &["ENDPOINT", names.column], rows).as_bytes())?;
        }
        Format::Simple => {
            for (endpoint, result) in &results {
                print_line(&format!("{endpoint}: {}{}", names.text, text(result)))?;
            }
        }
    }
    failed.map_or(Ok(()), Err)
}
