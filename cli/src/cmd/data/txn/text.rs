//! The text form of a transaction, as in etcdctl.

use nezha_api::etcd::compare::{CompareResult, CompareTarget, TargetUnion};
use nezha_api::etcd::request_op::Request;
use nezha_api::etcd::{Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest};

use crate::cmd::data::del::{delete_request, select, selects_all};
use crate::cmd::data::lease::parse_id;
use crate::encoding::{Encoding, unescape};

/// Parses a transaction. An error states the line, the column, and what was expected there.
pub fn parse(text: &str) -> Result<TxnRequest, String> {
    let mut txn = TxnRequest::default();
    let mut lists_ended = 0;
    for (text, number) in text.lines().zip(1..) {
        let mut line = Line { number, text, at: 0 };
        if line.rest().is_empty() {
            lists_ended += 1;
            continue;
        }
        if line.rest().starts_with('#') {
            continue;
        }
        match lists_ended {
            0 => txn.compare.push(line.comparison()?),
            1 => txn.success.push(line.request()?),
            2 => txn.failure.push(line.request()?),
            _ => {
                return Err(line.error("expected the end of the input: a blank line has ended the last list"));
            }
        }
        if !line.rest().is_empty() {
            return Err(line.error("expected the end of the line"));
        }
    }
    Ok(txn)
}

/// Returns the field with this name, which a comparison can use.
fn target(name: &str) -> Option<CompareTarget> {
    match name {
        "version" | "ver" => Some(CompareTarget::Version),
        "create" | "c" => Some(CompareTarget::Create),
        "mod" | "m" => Some(CompareTarget::Mod),
        "value" | "val" => Some(CompareTarget::Value),
        "lease" => Some(CompareTarget::Lease),
        _ => None,
    }
}

/// Parses an operator.
fn operator(text: &str) -> Result<CompareResult, &'static str> {
    match text {
        "=" => Ok(CompareResult::Equal),
        "!=" => Ok(CompareResult::NotEqual),
        "<" => Ok(CompareResult::Less),
        ">" => Ok(CompareResult::Greater),
        _ => Err("expected =, !=, < or >"),
    }
}

/// Parses the value with which `target` is compared.
fn operand(target: CompareTarget, value: Vec<u8>) -> Result<TargetUnion, &'static str> {
    let number = |value: &[u8]| {
        let text = String::from_utf8_lossy(value);
        text.parse::<i64>().map_err(|_| "expected a number")
    };
    Ok(match target {
        CompareTarget::Version => TargetUnion::Version(number(&value)?),
        CompareTarget::Create => TargetUnion::CreateRevision(number(&value)?),
        CompareTarget::Mod => TargetUnion::ModRevision(number(&value)?),
        CompareTarget::Value => TargetUnion::Value(value.into()),
        CompareTarget::Lease => TargetUnion::Lease(parse_id(&String::from_utf8_lossy(&value))?),
    })
}

/// A line, and the position up to which it is parsed.
struct Line<'a> {
    /// From 1.
    number: usize,
    text: &'a str,
    /// Offset in bytes.
    at: usize,
}

impl<'a> Line<'a> {
    /// Skips spaces, and returns the rest of the line.
    fn rest(&mut self) -> &'a str {
        let rest = self.text[self.at..].trim_start();
        self.at = self.text.len() - rest.len();
        rest
    }

    fn error(&self, text: &str) -> String {
        let column = self.text[..self.at].chars().count() + 1;
        format!("line {}, column {column}: {text}", self.number)
    }

    fn comparison(&mut self) -> Result<Compare, String> {
        let name = self.rest().split('(').next().unwrap_or_default();
        let Some(target) = target(name.trim_end()) else {
            return Err(self.error("expected a comparison, such as mod(\"key\") = \"5\", or a blank line"));
        };
        self.at += name.len();
        self.expect("(")?;
        let key = self.quoted("expected a key in quotes")?;
        self.expect(")")?;
        let mut parts = self.rest().split(|c: char| !"=!<>".contains(c));
        let sign = parts.next().unwrap_or_default();
        let result = operator(sign).map_err(|error| self.error(error))?;
        self.at += sign.len();
        let operand = self.parsed("expected a value", |value| operand(target, value))?;
        Ok(Compare {
            result: result.into(),
            target: target.into(),
            key: key.into(),
            target_union: Some(operand),
            ..Compare::default()
        })
    }

    fn request(&mut self) -> Result<RequestOp, String> {
        let request = if self.skip_word("get") {
            Request::RequestRange(self.keys()?)
        } else if self.skip_word("del") {
            Request::RequestDeleteRange(self.delete()?)
        } else if self.skip_word("put") {
            let is_base64 = self.skip_word("--base64");
            let decode = |text: Vec<u8>| {
                if !is_base64 {
                    return Ok(text);
                }
                let decoded = Encoding::Base64.decode(&String::from_utf8_lossy(&text));
                decoded.map_err(|_| "expected base64")
            };
            let mut put = PutRequest {
                key: self.parsed("expected a key", decode)?.into(),
                value: self.parsed("expected a value", decode)?.into(),
                ..PutRequest::default()
            };
            if self.skip_word("--lease") {
                put.lease = self.parsed("expected a value", |id| parse_id(&String::from_utf8_lossy(&id)))?;
            }
            Request::RequestPut(put)
        } else {
            return Err(self.error("expected get, put or del"));
        };
        Ok(RequestOp {
            request: Some(request),
        })
    }

    /// Reads the rest of a del. A variable of a script may be empty by mistake, so all keys need `--all`.
    fn delete(&mut self) -> Result<DeleteRangeRequest, String> {
        if self.skip_word("--all") {
            return Ok(delete_request(select(Vec::new(), true, None)));
        }
        let request = delete_request(self.keys()?);
        if selects_all(&request) {
            return Err(self.error("expected a key or a prefix; `del --all` deletes all keys"));
        }
        Ok(request)
    }

    /// Reads the key of a get or del, with its options.
    fn keys(&mut self) -> Result<RangeRequest, String> {
        let prefix = self.skip_word("--prefix");
        let key = self.string("expected a key")?;
        let prefix = prefix || self.skip_word("--prefix");
        let end = if !prefix && self.skip_word("--range") {
            Some(self.string("expected the end of the range")?)
        } else {
            None
        };
        Ok(select(key, prefix, end))
    }

    /// Reads a string and parses it.
    fn parsed<T>(
        &mut self,
        expected: &str,
        parse: impl FnOnce(Vec<u8>) -> Result<T, &'static str>,
    ) -> Result<T, String> {
        let start = self.text.len() - self.rest().len();
        let value = self.string(expected)?;
        parse(value).map_err(|error| {
            self.at = start;
            self.error(error)
        })
    }

    /// Reads a string, which ends at a space if it has no quotes.
    fn string(&mut self, expected: &str) -> Result<Vec<u8>, String> {
        let rest = self.rest();
        if rest.starts_with(['"', '\'']) {
            let string = self.quoted(expected)?;
            if self.text[self.at..].starts_with(|c: char| !c.is_whitespace()) {
                return Err(self.error("expected a space after the quotes"));
            }
            return Ok(string);
        }
        let word = rest.split_whitespace().next().unwrap_or_default();
        if word.starts_with("--") {
            return Err(self.error(&format!("{expected}, in quotes if it starts with --")));
        }
        if word.is_empty() {
            return Err(self.error(expected));
        }
        self.at += word.len();
        Ok(word.into())
    }

    /// Reads a string in quotes. Only double quotes allow escapes.
    fn quoted(&mut self, expected: &str) -> Result<Vec<u8>, String> {
        let rest = self.rest();
        let Some(quote) = rest.chars().next().filter(|c| ['"', '\''].contains(c)) else {
            return Err(self.error(expected));
        };
        let mut escaped = false;
        let is_end = |c: char| {
            let is_end = c == quote && !escaped;
            escaped = c == '\\' && quote == '"' && !escaped;
            is_end
        };
        let Some(length) = rest[1..].find(is_end) else {
            self.at = self.text.len();
            return Err(self.error(&format!("expected a closing {quote}")));
        };
        let string = &rest[1..][..length];
        let string = if quote == '"' {
            unescape(string).map_err(|error| self.error(error))?
        } else {
            string.into()
        };
        self.at += length + 2;
        Ok(string)
    }

    fn expect(&mut self, token: &str) -> Result<(), String> {
        if !self.rest().starts_with(token) {
            return Err(self.error(&format!("expected {token}")));
        }
        self.at += token.len();
        Ok(())
    }

    /// Skips `word` if it is next.
    fn skip_word(&mut self, word: &str) -> bool {
        let found = self.rest().split_whitespace().next() == Some(word);
        if found {
            self.at += word.len();
        }
        found
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(key: &'static str, range_end: &'static str) -> RangeRequest {
        RangeRequest {
            key: key.into(),
            range_end: range_end.into(),
            ..RangeRequest::default()
        }
    }

    #[test]
    fn every_comparison_is_parsed() {
        let text = r#"
            # The short names of etcdctl.
            version("k") > "0"
            ver("k")="1"
            create("k") = 2
            c('k') != "3"
            mod ( "k" ) < "4"
            m("k") = "-5"
            value("a b)") = "x\x00\"y"
            val("k") = 'a\b'
            lease("k") = "00ff"
        "#;
        let txn = parse(text.trim()).unwrap();
        let found = txn
            .compare
            .iter()
            .map(|compare| (compare.target(), compare.result(), compare.target_union.clone()));
        let expected = [
            (
                CompareTarget::Version,
                CompareResult::Greater,
                TargetUnion::Version(0),
            ),
            (
                CompareTarget::Version,
                CompareResult::Equal,
                TargetUnion::Version(1),
            ),
            (
                CompareTarget::Create,
                CompareResult::Equal,
                TargetUnion::CreateRevision(2),
            ),
            (
                CompareTarget::Create,
                CompareResult::NotEqual,
                TargetUnion::CreateRevision(3),
            ),
            (
                CompareTarget::Mod,
                CompareResult::Less,
                TargetUnion::ModRevision(4),
            ),
            (
                CompareTarget::Mod,
                CompareResult::Equal,
                TargetUnion::ModRevision(-5),
            ),
            (
                CompareTarget::Value,
                CompareResult::Equal,
                TargetUnion::Value("x\0\"y".into()),
            ),
            (
                CompareTarget::Value,
                CompareResult::Equal,
                TargetUnion::Value("a\\b".into()),
            ),
            (
                CompareTarget::Lease,
                CompareResult::Equal,
                TargetUnion::Lease(255),
            ),
        ];
        let expected = expected.map(|(target, result, operand)| (target, result, Some(operand)));
        assert_eq!(found.collect::<Vec<_>>(), expected);
        assert_eq!(txn.compare[6].key, "a b)");
    }

    #[test]
    fn every_request_is_parsed() {
        let text = "
            put k v
            put 'a b' \"\" --lease ff
            put --base64 aw== AAE=
            get k
            get --prefix k

            get k --prefix
            get k --range 'm n'
            del k --range ''
            del --all
        ";
        let txn = parse(text.trim_end()).unwrap();
        let put = |key: &'static str, value: &'static str, lease| {
            Request::RequestPut(PutRequest {
                key: key.into(),
                value: value.into(),
                lease,
                ..PutRequest::default()
            })
        };
        let requests = |list: Vec<RequestOp>| list.into_iter().filter_map(|request| request.request);
        assert!(txn.compare.is_empty());
        assert_eq!(
            requests(txn.success).collect::<Vec<_>>(),
            [
                put("k", "v", 0),
                put("a b", "", 255),
                put("k", "\0\x01", 0),
                Request::RequestRange(range("k", "")),
                Request::RequestRange(range("k", "l")),
            ]
        );
        assert_eq!(
            requests(txn.failure).collect::<Vec<_>>(),
            [
                Request::RequestRange(range("k", "l")),
                Request::RequestRange(range("k", "m n")),
                Request::RequestDeleteRange(delete_request(range("k", "\0"))),
                Request::RequestDeleteRange(delete_request(range("\0", "\0"))),
            ]
        );
    }

    #[test]
    fn errors_state_position_and_expectation() {
        let cases = [
            ("put k v", "line 1, column 1: expected a comparison"),
            ("mod", "line 1, column 4: expected ("),
            ("mod(k) = 1", "line 1, column 5: expected a key in quotes"),
            ("mod(\"k\" = 1", "line 1, column 9: expected )"),
            ("mod(\"\u{e9}\") ~ 1", "line 1, column 10: expected =, !=, < or >"),
            ("mod(\"k\") == 1", "line 1, column 10: expected =, !=, < or >"),
            ("mod(\"k\") =", "line 1, column 11: expected a value"),
            ("mod(\"k\") =  x", "line 1, column 13: expected a number"),
            (
                "lease(\"k\") = x",
                "line 1, column 14: expected 1 to 16 hexadecimal digits",
            ),
            (
                "mod(\"k\") = 1 2",
                "line 1, column 14: expected the end of the line",
            ),
            ("value(\"k\") = \"v", "line 1, column 16: expected a closing \""),
            ("\nwatch k", "line 2, column 1: expected get, put or del"),
            ("\nput --base64 k v", "line 2, column 14: expected base64"),
            ("\nput k", "line 2, column 6: expected a value"),
            ("\nput k \"\\q\"", "line 2, column 7: expected one of"),
            ("\nput k 'a'b", "line 2, column 10: expected a space"),
            ("\ndel --any k", "line 2, column 5: expected a key, in quotes"),
            ("\ndel --all k", "line 2, column 11: expected the end of the line"),
            (
                "\ndel --prefix ''",
                "line 2, column 16: expected a key or a prefix",
            ),
            ("\nget a b", "line 2, column 7: expected the end of the line"),
            ("\n\n\nget k", "line 4, column 1: expected the end of the input"),
        ];
        for (text, expected) in cases {
            let error = parse(text).unwrap_err();
            assert!(error.starts_with(expected), "{text:?}: {error}");
        }
    }
}
