//! Parses etcdctl's text format for transactions.

use nezha_api::etcd::compare::{CompareResult, CompareTarget, TargetUnion};
use nezha_api::etcd::{Compare, TxnRequest};

use super::line::Line;
use super::request::{self, parse_number};
use crate::cmd::data::lease::parse_id;

/// Parses a transaction. An error gives the line, the column, and what was expected there.
pub fn parse(text: &str) -> Result<TxnRequest, String> {
    let mut txn = TxnRequest::default();
    let mut lists_ended = 0;
    for (text, number) in text.lines().zip(1..) {
        let mut line = Line::new(number, text);
        // It would count as a space, and join two lines.
        if text.trim_ascii_end().contains('\r') {
            return Err(line.error("expected lines that end with LF or CRLF, but found a lone CR"));
        }
        if text.contains('\x0c') {
            return Err(line.error("found a form feed; write it as \\x0c in double quotes"));
        }
        if line.rest().is_empty() {
            lists_ended += 1;
            continue;
        }
        if line.rest().starts_with('#') {
            continue;
        }
        match lists_ended {
            0 => txn.compare.push(comparison(&mut line)?),
            1 => txn.success.push(request::parse(&mut line)?),
            2 if txn.compare.is_empty() => {
                return Err(line.error(
                    "this request would never run, because the transaction has no comparison; remove the \
                     blank line that has moved it to the last list",
                ));
            }
            2 => txn.failure.push(request::parse(&mut line)?),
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
    let number = |value: &[u8]| parse_number(&String::from_utf8_lossy(value));
    Ok(match target {
        CompareTarget::Version => TargetUnion::Version(number(&value)?),
        CompareTarget::Create => TargetUnion::CreateRevision(number(&value)?),
        CompareTarget::Mod => TargetUnion::ModRevision(number(&value)?),
        CompareTarget::Value => TargetUnion::Value(value.into()),
        CompareTarget::Lease => TargetUnion::Lease(parse_id(&String::from_utf8_lossy(&value))?),
    })
}

fn comparison(line: &mut Line) -> Result<Compare, String> {
    let name = line.rest().split('(').next().unwrap_or_default();
    let Some(target) = target(name.trim_ascii_end()) else {
        return Err(line.error("expected a comparison, such as mod(\"key\") = \"5\", or a blank line"));
    };
    line.expect(name)?;
    line.expect("(")?;
    let key = line.quoted("expected a key in quotes")?;
    line.expect(")")?;
    let mut parts = line.rest().split(|c: char| !"=!<>".contains(c));
    let sign = parts.next().unwrap_or_default();
    let result = operator(sign).map_err(|error| line.error(error))?;
    line.expect(sign)?;
    let is_raw = line.rest().starts_with('`');
    let start = *line;
    let read = if is_raw { Line::quoted } else { Line::string };
    let operand = operand(target, read(line, "expected a value")?).map_err(|error| start.error(error))?;
    Ok(Compare {
        result: result.into(),
        target: target.into(),
        key: key.into(),
        target_union: Some(operand),
        ..Compare::default()
    })
}

#[cfg(test)]
mod tests {
    use nezha_api::etcd::request_op::Request;
    use nezha_api::etcd::{PutRequest, RangeRequest, RequestOp};

    use super::*;
    use crate::cmd::data::del::range::delete_request;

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
        let text = "mod('k') = 1

            put k v
            put 'a b' \"\" --lease ff
            put --base64 aw== AAE=
            get k
            get --prefix k

            get k --prefix
            get k --range 'm n'
            del k --range '' --all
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
        assert_eq!(txn.compare.len(), 1);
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
            ("\ndel --any k", "line 2, column 5: unexpected option --any"),
            (
                "\ndel k --prefix --from-key",
                "line 2, column 16: unexpected option",
            ),
            ("\ndel -prefix k", "line 2, column 5: expected -- before a key"),
            (
                "\ndel k --range",
                "line 2, column 14: expected the end of the range",
            ),
            ("\ndel --all k", "line 2, column 12: --all deletes all keys"),
            ("\ndel --prefix ''", "line 2, column 16: add --all"),
            ("\ndel k --range ''", "line 2, column 17: add --all"),
            ("\ndel k --from-key", "line 2, column 17: add --all"),
            ("\ndel k \"\\x00\"", "line 2, column 13: add --all"),
            ("\ndel '' k", "line 2, column 9: add --all"),
            ("\nget k --limit=x", "line 2, column 7: expected a number"),
            ("\nget a b c", "line 2, column 9: expected the end of the line"),
            ("\n\nput k v", "line 3, column 1: this request would never run"),
            (
                "\nput a v\n \nput k v",
                "line 4, column 1: this request would never run",
            ),
            (
                "# a\r\rput k v\r",
                "line 1, column 1: expected lines that end with LF",
            ),
            ("\ndel a\x0cc", "line 2, column 1: found a form feed"),
            ("\n\n\nget k", "line 4, column 1: expected the end of the input"),
        ];
        for (text, expected) in cases {
            let error = parse(text).unwrap_err();
            assert!(error.starts_with(expected), "{text:?}: {error}");
        }
    }
}
