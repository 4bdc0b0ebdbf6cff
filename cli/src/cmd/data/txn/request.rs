//! Parses a transaction's get, put and del requests, which take etcdctl's options.

use nezha_api::etcd::range_request::{SortOrder, SortTarget};
use nezha_api::etcd::request_op::Request;
use nezha_api::etcd::{DeleteRangeRequest, PutRequest, RangeRequest, RequestOp};

use super::line::Line;
use crate::cmd::data::del::range::{delete_request, select};
use crate::cmd::data::del::{ALL_IS_MISPLACED, describe_open_range};
use crate::cmd::data::lease::parse_id;
use crate::encoding::Encoding;

/// The options that take a value. All others are flags.
const OPTIONS_WITH_VALUE: [&str; 10] = [
    "lease",
    "limit",
    "rev",
    "order",
    "sort-by",
    "consistency",
    "min-mod-rev",
    "max-mod-rev",
    "min-create-rev",
    "max-create-rev",
];

/// Parses the rest of `line` as a request.
pub fn parse(line: &mut Line) -> Result<RequestOp, String> {
    let build = if line.skip_word("get") {
        get
    } else if line.skip_word("put") {
        put
    } else if line.skip_word("del") {
        delete
    } else {
        return Err(line.error("expected get, put or del"));
    };
    let mut arguments = Arguments::read(line)?;
    let request = build(&mut arguments)?;
    arguments.expect_end()?;
    Ok(RequestOp {
        request: Some(request),
    })
}

fn get(arguments: &mut Arguments) -> Result<Request, String> {
    let order = |name: &str| {
        let order = SortOrder::from_str_name(&name.to_uppercase());
        order.ok_or("expected ASCEND or DESCEND")
    };
    let target = |name: &str| {
        let target = SortTarget::from_str_name(&name.to_uppercase().replace("MODIFY", "MOD"));
        target.ok_or("expected CREATE, KEY, MODIFY, VALUE or VERSION")
    };
    let is_serializable = |name: &str| match name {
        "l" => Ok(false),
        "s" => Ok(true),
        _ => Err("expected l or s"),
    };
    // As in etcdctl, this flag has no effect in a transaction.
    arguments.flag("print-value-only")?;
    Ok(Request::RequestRange(RangeRequest {
        limit: arguments.option("limit", parse_number)?,
        revision: arguments.option("rev", parse_number)?,
        sort_order: arguments.option("order", order)?.into(),
        sort_target: arguments.option("sort-by", target)?.into(),
        serializable: arguments.option("consistency", is_serializable)?,
        keys_only: arguments.flag("keys-only")?,
        count_only: arguments.flag("count-only")?,
        min_mod_revision: arguments.option("min-mod-rev", parse_number)?,
        max_mod_revision: arguments.option("max-mod-rev", parse_number)?,
        min_create_revision: arguments.option("min-create-rev", parse_number)?,
        max_create_revision: arguments.option("max-create-rev", parse_number)?,
        ..keys(arguments)?
    }))
}

fn put(arguments: &mut Arguments) -> Result<Request, String> {
    let mut put = PutRequest {
        lease: arguments.option("lease", parse_id)?,
        prev_kv: arguments.flag("prev-kv")?,
        ignore_value: arguments.flag("ignore-value")?,
        ignore_lease: arguments.flag("ignore-lease")?,
        ..PutRequest::default()
    };
    let is_base64 = arguments.flag("base64")?;
    let mut next = |expected| {
        let operand = arguments.operand(expected)?;
        if !is_base64 {
            return Ok(operand.bytes);
        }
        let decoded = Encoding::Base64.decode(&String::from_utf8_lossy(&operand.bytes));
        decoded.map_err(|_| operand.start.error("expected base64"))
    };
    put.key = next("expected a key")?.into();
    if !put.ignore_value {
        put.value = next("expected a value")?.into();
    }
    Ok(Request::RequestPut(put))
}

fn delete(arguments: &mut Arguments) -> Result<Request, String> {
    let is_confirmed = arguments.flag("all")?;
    let keys = if is_confirmed && arguments.operands.is_empty() {
        select(Vec::new(), true, None)
    } else {
        keys(arguments)?
    };
    let request = DeleteRangeRequest {
        prev_kv: arguments.flag("prev-kv")?,
        ..delete_request(keys)
    };
    match describe_open_range(&request, Encoding::Auto) {
        Some(keys) if !is_confirmed => Err(arguments.end.error(&format!("add --all to delete {keys}"))),
        None if is_confirmed => Err(arguments.end.error(ALL_IS_MISPLACED)),
        _ => Ok(Request::RequestDeleteRange(request)),
    }
}

/// Takes the arguments that select the keys of a get or del.
fn keys(arguments: &mut Arguments) -> Result<RangeRequest, String> {
    let key = arguments.operand("expected a key")?;
    if arguments.flag("prefix")? {
        return Ok(select(key.bytes, true, None));
    }
    if arguments.flag("from-key")? {
        return Ok(select(key.bytes, false, Some(Vec::new())));
    }
    let is_range = arguments.flag("range")?;
    if !is_range && arguments.operands.is_empty() {
        return Ok(select(key.bytes, false, None));
    }
    let end = arguments.operand("expected the end of the range")?;
    // `del -prefix a` must not delete the keys from "-prefix" up to "a".
    if !is_range && let Some(operand) = [&key, &end].into_iter().find(|each| each.resembles_option) {
        return Err(operand.start.error("expected -- before a key that starts with -"));
    }
    // As in etcdctl, `KEY ""` selects only the key.
    let end = Some(end.bytes).filter(|end| is_range || !end.is_empty());
    Ok(select(key.bytes, false, end))
}

/// Parses a decimal number.
pub fn parse_number(text: &str) -> Result<i64, &'static str> {
    text.parse().map_err(|_| "expected a number")
}

/// The arguments that the request has not yet taken.
struct Arguments<'a> {
    operands: Vec<Operand<'a>>,
    options: Vec<NamedOption<'a>>,
    end: Line<'a>,
}

struct Operand<'a> {
    start: Line<'a>,
    bytes: Vec<u8>,
    resembles_option: bool,
}

struct NamedOption<'a> {
    start: Line<'a>,
    name: String,
    value: String,
}

impl<'a> NamedOption<'a> {
    /// Reads `--NAME`, `--NAME=VALUE` or `--NAME VALUE`.
    fn read(line: &mut Line<'a>) -> Result<NamedOption<'a>, String> {
        let start = *line;
        let word = line.text("expected an option")?;
        let word = &word["--".len()..];
        let (name, value) = match word.split_once('=') {
            Some((name, value)) => (name, value.to_owned()),
            None if OPTIONS_WITH_VALUE.contains(&word) => (word, line.text("expected a value")?),
            None => (word, "true".to_owned()),
        };
        let name = name.to_owned();
        Ok(NamedOption { start, name, value })
    }
}

impl<'a> Arguments<'a> {
    /// Reads the rest of the line. A string in quotes or after `--` is never an option.
    fn read(line: &mut Line<'a>) -> Result<Arguments<'a>, String> {
        let mut operands = Vec::new();
        let mut options = Vec::new();
        let mut takes_options = true;
        while !line.rest().is_empty() {
            if takes_options && line.skip_word("--") {
                takes_options = false;
            } else if takes_options && line.rest().starts_with("--") {
                options.push(NamedOption::read(line)?);
            } else {
                let start = *line;
                let bytes = line.string("expected a string")?;
                let resembles_option = takes_options && bytes.starts_with(b"-");
                operands.push(Operand {
                    start,
                    bytes,
                    resembles_option,
                });
            }
        }
        Ok(Arguments {
            operands,
            options,
            end: *line,
        })
    }

    /// Takes the next operand.
    fn operand(&mut self, expected: &str) -> Result<Operand<'a>, String> {
        if self.operands.is_empty() {
            return Err(self.end.error(expected));
        }
        Ok(self.operands.remove(0))
    }

    /// Takes an option, and returns its last value or the default.
    fn option<T: Default>(
        &mut self,
        name: &str,
        parse: impl Fn(&str) -> Result<T, &'static str>,
    ) -> Result<T, String> {
        match self.options.extract_if(.., |option| option.name == name).last() {
            Some(option) => parse(&option.value).map_err(|error| option.start.error(error)),
            None => Ok(T::default()),
        }
    }

    fn flag(&mut self, name: &str) -> Result<bool, String> {
        self.option(name, |value| match value.to_lowercase().as_str() {
            "true" | "t" | "1" => Ok(true),
            "false" | "f" | "0" => Ok(false),
            _ => Err("expected true or false"),
        })
    }

    fn expect_end(&self) -> Result<(), String> {
        if let Some(NamedOption { start, name, .. }) = self.options.first() {
            return Err(start.error(&format!("unexpected option --{name}; see `kvctl txn --help`")));
        }
        match self.operands.first() {
            Some(operand) => Err(operand.start.error("expected the end of the line")),
            None => Ok(()),
        }
    }
}
