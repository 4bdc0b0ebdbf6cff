//! The JSON form of a transaction.

use nezha_api::etcd::request_op::Request;
use nezha_api::etcd::{Compare, PutRequest, RangeRequest, RequestOp, TxnRequest};
use serde::Deserialize;

use super::text::{operand, operator, target};
use crate::cmd::data::del::{delete_request, select};
use crate::cmd::data::lease::parse_id;
use crate::encoding::Encoding;

#[derive(Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct Txn {
    compare: Vec<Comparison>,
    success: Vec<Operation>,
    failure: Vec<Operation>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Comparison {
    target: String,
    key: String,
    #[serde(default)]
    key_encoding: Encoding,
    result: String,
    value: String,
    #[serde(default)]
    value_encoding: Encoding,
}

#[derive(Deserialize)]
#[serde(rename_all = "lowercase")]
enum Operation {
    Get(Keys),
    Del(Keys),
    Put(Put),
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Keys {
    key: String,
    #[serde(default)]
    key_encoding: Encoding,
    #[serde(default)]
    prefix: bool,
    range: Option<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Put {
    key: String,
    #[serde(default)]
    key_encoding: Encoding,
    value: String,
    #[serde(default)]
    value_encoding: Encoding,
    lease: Option<String>,
}

/// Parses a transaction. An error states the position, or the item of the list.
pub fn parse(text: &str) -> Result<TxnRequest, String> {
    let txn: Txn = serde_json::from_str(text).map_err(|error| error.to_string())?;
    Ok(TxnRequest {
        compare: convert("compare", txn.compare, Comparison::into_compare)?,
        success: convert("success", txn.success, Operation::into_request)?,
        failure: convert("failure", txn.failure, Operation::into_request)?,
    })
}

fn convert<T, U>(
    list: &str,
    items: Vec<T>,
    convert: impl Fn(T) -> Result<U, String>,
) -> Result<Vec<U>, String> {
    let items = items.into_iter().enumerate();
    items
        .map(|(at, item)| convert(item).map_err(|error| format!("{list}[{at}]: {error}")))
        .collect()
}

impl Comparison {
    fn into_compare(self) -> Result<Compare, String> {
        let target = target(&self.target).ok_or_else(|| {
            format!(
                "target {:?}: expected version, create, mod, value or lease",
                self.target
            )
        })?;
        let result = operator(&self.result).map_err(|error| format!("result {:?}: {error}", self.result))?;
        let value = self.value_encoding.decode(&self.value)?;
        let operand = operand(target, value).map_err(|error| format!("value {:?}: {error}", self.value))?;
        Ok(Compare {
            result: result.into(),
            target: target.into(),
            key: self.key_encoding.decode(&self.key)?.into(),
            target_union: Some(operand),
            ..Compare::default()
        })
    }
}

impl Operation {
    fn into_request(self) -> Result<RequestOp, String> {
        let request = match self {
            Operation::Get(keys) => Request::RequestRange(keys.select()?),
            Operation::Del(keys) => Request::RequestDeleteRange(delete_request(keys.select()?)),
            Operation::Put(put) => Request::RequestPut(PutRequest {
                key: put.key_encoding.decode(&put.key)?.into(),
                value: put.value_encoding.decode(&put.value)?.into(),
                lease: put.lease.map_or(Ok(0), |id| parse_id(&id))?,
                ..PutRequest::default()
            }),
        };
        Ok(RequestOp {
            request: Some(request),
        })
    }
}

impl Keys {
    fn select(self) -> Result<RangeRequest, String> {
        if self.prefix && self.range.is_some() {
            return Err("expected either prefix or range".into());
        }
        let decode = |text: &String| self.key_encoding.decode(text);
        let end = self.range.as_ref().map(decode).transpose()?;
        Ok(select(decode(&self.key)?, self.prefix, end))
    }
}

#[cfg(test)]
mod tests {
    use super::super::text;
    use super::*;

    #[test]
    fn json_and_text_have_the_same_meaning() {
        let json = r#"{
            "compare": [{"target": "mod", "key": "k", "result": ">", "value": "5"},
                        {"target": "value", "key": "AP8=", "key_encoding": "base64", "result": "=", "value": "v"}],
            "success": [{"put": {"key": "k", "value": "00ff", "value_encoding": "hex", "lease": "ff"}}],
            "failure": [{"get": {"key": "k", "prefix": true}}, {"del": {"key": "a", "range": "c"}}]
        }"#;
        let text = "mod(\"k\") > 5\nvalue(\"\\x00\\xff\") = v\n\n\
                    put k \"\\x00\\xff\" --lease ff\n\nget k --prefix\ndel a --range c";
        assert_eq!(parse(json).unwrap(), text::parse(text).unwrap());
        assert_eq!(parse("{}").unwrap(), TxnRequest::default());
    }

    #[test]
    fn errors_state_where_the_input_is_invalid() {
        let cases = [
            ("{\"then\": []}", "unknown field `then`"),
            (
                "{\"success\": [{\"put\": {\"key\": \"k\"}}]}",
                "missing field `value` at line 1",
            ),
            (
                "{\"success\": [{\"get\": {\"key\": \"k\", \"prefix\": true, \"range\": \"l\"}}]}",
                "success[0]: expected either",
            ),
            (
                "{\"compare\": [{\"target\": \"mod\", \"key\": \"k\", \"result\": \"=\", \"value\": \"x\"}]}",
                "compare[0]: value \"x\": expected a number",
            ),
        ];
        for (json, expected) in cases {
            let error = parse(json).unwrap_err();
            assert!(error.starts_with(expected), "{json}: {error}");
        }
    }
}
