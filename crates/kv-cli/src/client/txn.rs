//! `netpipe kv txn`: runs a transaction that is read from stdin.
//!
//! The grammar is etcdctl's (`etcdctl/ctlv3/command/txn_command.go`), with Go's string literals, so
//! that existing scripts work. A request line is split into words and handed to clap, so it has the
//! same options as the subcommand of that name.

use std::ffi::OsString;
use std::io::{self, BufRead, Read};
use std::os::unix::ffi::OsStringExt;

use clap::{Args, Parser, Subcommand};

use super::del::KvDelArgs;
use super::get::KvGetArgs;
use super::prelude::*;
use super::put::KvPutArgs;
use super::store::KvCommandStore;
use netpipe_spec::escape_and_truncate;
use netpipe_spec::options::format_clap_error;
use netpipe_store::proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use netpipe_store::proto::etcdserverpb::request_op::Request;
use netpipe_store::proto::etcdserverpb::response_op::Response;
use netpipe_store::proto::etcdserverpb::{Compare, RequestOp};

/// The input must be shorter than this many bytes.
const MAX_INPUT_BYTES: u64 = 16 << 20;

const MAX_LINES_PER_PART: usize = 100_000;

/// Run several requests as one transaction, depending on conditions
///
/// Stdin has three parts, separated by empty lines, as for etcdctl: the conditions, the requests
/// if all conditions are true, and the requests otherwise. Each condition and request has a line.
/// Conditions are `mod("KEY") OP "REVISION"`, `create(…)`, `version(…)`, `value("KEY") OP "VALUE"`
/// and `lease("KEY") OP "ID"`, where OP is `=`, `!=`, `<` or `>`. Requests are `put`, `get` and
/// `del`, with the options of these subcommands.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Example:
  # register a name unless it is taken
  printf '%s\\n' 'create(\"name/web\") = \"0\"' '' \\
    'put name/web host-a' '' 'get name/web' | netpipe kv txn")]
pub struct KvTxnArgs {
    /// Prompt for each part
    #[arg(short, long)]
    interactive: bool,
}

impl KvTxnArgs {
    pub fn run(self, store: &KvCommandStore, printer: ResponsePrinter<'_>) -> Result<()> {
        let mut input = io::stdin().lock().take(MAX_INPUT_BYTES);
        let prompt = |text: &str| {
            if self.interactive {
                printer.out.print_line(text);
            }
        };

        prompt("compares:");
        let compare = parse_lines_until_blank::<pb::Compare>(&mut input, parse_compare_line)?;
        prompt("success requests (get, put, del):");
        let success = parse_lines_until_blank::<pb::RequestOp>(&mut input, parse_request_line)?;
        prompt("failure requests (get, put, del):");
        let failure = parse_lines_until_blank::<pb::RequestOp>(&mut input, parse_request_line)?;

        if input.limit() == 0 {
            return Err(Error::usage("the transaction is longer than 16 MiB"));
        }

        let request = pb::TxnRequest { compare, success, failure };
        printer.print(&store.txn(request)?)
    }
}

fn parse_lines_until_blank<T>(
    input: &mut impl BufRead,
    parse: fn(&str) -> Result<T>,
) -> Result<Vec<T>> {
    let mut items = Vec::new();
    loop {
        let mut line = String::new();
        input
            .read_line(&mut line)
            .or_fail_with(|| "cannot read the transaction from stdin".into())?;
        match line.trim() {
            "" => return Ok(items),
            line => items.push(parse(line)?),
        }
        if items.len() > MAX_LINES_PER_PART {
            return Err(Error::usage("the transaction has more than 100,000 lines"));
        }
    }
}

struct NamedResponse<'a> {
    netpipe_name: &'static str,
    etcd_name: &'static str,
    response: &'a dyn PrintableResponse,
}

impl<'a> NamedResponse<'a> {
    fn new(response: &'a Response) -> Self {
        let (netpipe_name, etcd_name, response): (_, _, &dyn PrintableResponse) = match response {
            Response::ResponseRange(range) => ("get", "response_range", range),
            Response::ResponsePut(put) => ("put", "response_put", put),
            Response::ResponseDeleteRange(del) => ("del", "response_delete_range", del),
            Response::ResponseTxn(txn) => ("txn", "response_txn", txn),
        };
        Self { netpipe_name, etcd_name, response }
    }
}

fn named_responses(txn: &pb::TxnResponse) -> impl Iterator<Item = NamedResponse<'_>> {
    txn.responses.iter().filter_map(|op| op.response.as_ref().map(NamedResponse::new))
}

impl PrintableResponse for pb::TxnResponse {
    fn write_simple_format(&self, output: &mut OutputBuffer) {
        output.push_line(if self.succeeded { "SUCCESS" } else { "FAILURE" });
        for op in named_responses(self) {
            output.push_line("");
            op.response.write_simple_format(output);
        }
    }

    fn write_fields_format(&self, output: &mut OutputBuffer) {
        output.push_header_fields(self.header);
        output.push_field("Succeeded", self.succeeded);
        for op in named_responses(self) {
            op.response.write_fields_format(output);
        }
    }

    fn to_etcdctl_json(&self, hex: bool) -> OrderedJson {
        let responses = named_responses(self).map(|op| {
            let response_json =
                OrderedJson::Object(vec![(op.etcd_name, op.response.to_etcdctl_json(hex))]);
            json_object! { "Response": response_json }
        });
        let responses = OrderedJson::from_items(responses);
        json_with_header(
            self.header,
            json_object! { "succeeded": self.succeeded, "responses": responses },
        )
    }

    fn to_json(&self) -> OrderedJson {
        let responses = named_responses(self)
            .map(|op| OrderedJson::Object(vec![(op.netpipe_name, op.response.to_json())]));
        json_object! {
            "revision": header_revision(self.header), "succeeded": self.succeeded,
            "responses": OrderedJson::from_items(responses),
        }
    }
}

/// The requests that a transaction can have.
#[derive(Debug, Parser)]
#[command(no_binary_name = true, disable_help_flag = true, disable_help_subcommand = true)]
struct TxnRequestLine {
    #[command(subcommand)]
    operation: TxnOperation,
}

#[derive(Debug, Subcommand)]
enum TxnOperation {
    Get(KvGetArgs),
    Put(KvPutArgs),
    Del(KvDelArgs),
}

/// Parses a request line such as `put key "a value" --prev-kv`.
fn parse_request_line(line: &str) -> Result<RequestOp> {
    let syntax_error = |reason: String| {
        let hint = "a line is `put KEY VALUE`, `get KEY` or `del KEY`, with their options";
        Error::usage(format!("cannot read `{}`: {reason}", escape_and_truncate(line)))
            .with_hint(hint)
    };

    let args =
        split_quoted_args(line).ok_or_else(|| syntax_error("a quoted word is malformed".into()))?;
    let parsed = TxnRequestLine::try_parse_from(args)
        .map_err(|error| syntax_error(format_clap_error(&error)))?;

    let request = match parsed.operation {
        TxnOperation::Get(get) => Request::RequestRange(get.to_request()?),
        TxnOperation::Put(put) => {
            Request::RequestPut(put.into_request(|| Err(syntax_error("it has no value".into())))?)
        }
        TxnOperation::Del(del) => Request::RequestDeleteRange(del.into_request()),
    };
    Ok(RequestOp { request: Some(request) })
}

/// Splits a line into words. Returns `None` for an invalid escape or an unclosed quote.
///
/// A word in double quotes may contain Go's escapes, a word in single quotes is literal, and other
/// words end at whitespace.
pub fn split_quoted_args(line: &str) -> Option<Vec<OsString>> {
    let mut words = Vec::new();
    let mut rest = line.trim_start();
    while let Some(first) = rest.chars().next() {
        let (word, after) = match first {
            '"' => parse_go_quoted_string(rest)?,
            '\'' => {
                let (word, after) = rest.get(1..)?.split_once('\'')?;
                (word.as_bytes().to_vec(), after)
            }
            _ => {
                let end = rest.find(char::is_whitespace).unwrap_or(rest.len());
                let (word, after) = rest.split_at(end);
                (word.as_bytes().to_vec(), after)
            }
        };
        words.push(OsString::from_vec(word));
        rest = after.trim_start();
    }
    Some(words)
}

fn parse_compare_operator(operator: &str) -> Option<CompareResult> {
    match operator {
        "=" => Some(CompareResult::Equal),
        "!=" => Some(CompareResult::NotEqual),
        "<" => Some(CompareResult::Less),
        ">" => Some(CompareResult::Greater),
        _ => None,
    }
}

/// Parses the field of a key that a condition compares, and the value that it is compared with.
fn parse_compare_target(name: &str, value: Vec<u8>) -> Option<(CompareTarget, TargetUnion)> {
    let number = |radix| {
        let text = std::str::from_utf8(&value).ok()?;
        i64::from_str_radix(text, radix).ok()
    };
    Some(match name {
        "ver" | "version" => (CompareTarget::Version, TargetUnion::Version(number(10)?)),
        "c" | "create" => (CompareTarget::Create, TargetUnion::CreateRevision(number(10)?)),
        "m" | "mod" => (CompareTarget::Mod, TargetUnion::ModRevision(number(10)?)),
        "lease" => (CompareTarget::Lease, TargetUnion::Lease(number(16)?)),
        "val" | "value" => (CompareTarget::Value, TargetUnion::Value(value)),
        _ => return None,
    })
}

/// Parses a condition such as `mod("key") > "3"`.
fn parse_compare_line(line: &str) -> Result<Compare> {
    let syntax_error = || {
        Error::usage(format!("cannot read the condition `{}`", escape_and_truncate(line)))
            .with_hint("conditions look like mod(\"key\") > \"3\" and value(\"key\") = \"text\"")
    };

    let (target, rest) = line.split_once('(').ok_or_else(syntax_error)?;
    let (key, rest) = parse_go_quoted_string(rest.trim_start()).ok_or_else(syntax_error)?;
    let rest = rest.strip_prefix(')').ok_or_else(syntax_error)?.trim_start();
    let end = rest.find([' ', '\t', '"', '`']).ok_or_else(syntax_error)?;
    let (operator, rest) = rest.split_at(end);
    let (value, rest) = parse_go_quoted_string(rest.trim_start()).ok_or_else(syntax_error)?;
    if !rest.trim().is_empty() {
        return Err(syntax_error());
    }

    let result = parse_compare_operator(operator).ok_or_else(syntax_error)?;
    let (target, union) = parse_compare_target(target.trim(), value).ok_or_else(syntax_error)?;
    Ok(Compare {
        result: result.into(),
        target: target.into(),
        key,
        range_end: Vec::new(),
        target_union: Some(union),
    })
}

/// Parses a Go string literal in double quotes or backquotes. Returns its bytes and the text after
/// it.
fn parse_go_quoted_string(text: &str) -> Option<(Vec<u8>, &str)> {
    if let Some(raw) = text.strip_prefix('`') {
        let (word, after) = raw.split_once('`')?;
        return Some((word.as_bytes().to_vec(), after));
    }

    let mut rest = text.strip_prefix('"')?;
    let mut word = Vec::new();
    loop {
        let end = rest.find(['"', '\\'])?;
        let (plain, remainder) = rest.split_at(end);
        word.extend_from_slice(plain.as_bytes());
        rest = match remainder.strip_prefix('\\') {
            None => return Some((word, remainder.get(1..)?)),
            Some(escape) => append_decoded_escape(escape, &mut word)?,
        };
    }
}

/// Decodes the escape sequence after a backslash, appends it to `word`, and returns the text after
/// it.
fn append_decoded_escape<'a>(escape: &'a str, word: &mut Vec<u8>) -> Option<&'a str> {
    let kind = escape.chars().next()?;
    let rest = escape.get(kind.len_utf8()..)?;
    let parse_digits = |text: &'a str, length: usize, radix| {
        let (digits, rest) = text.split_at_checked(length)?;
        let is_valid = digits.chars().all(|c| c.is_digit(radix));
        let number = u32::from_str_radix(digits, radix).ok()?;
        is_valid.then_some((number, rest))
    };

    let byte = match kind {
        'a' => 0x07, // bell
        'b' => 0x08, // backspace
        'f' => 0x0c, // form feed
        'n' => b'\n',
        'r' => b'\r',
        't' => b'\t',
        'v' => 0x0b, // vertical tab
        '\\' | '"' | '\'' => u8::try_from(kind).ok()?,
        // A byte, as 2 hexadecimal or 3 octal digits.
        'x' | '0'..='7' => {
            let (number, rest) = match kind {
                'x' => parse_digits(rest, 2, 16)?,
                _ => parse_digits(escape, 3, 8)?,
            };
            word.push(u8::try_from(number).ok()?);
            return Some(rest);
        }
        // A Unicode character, as 4 or 8 hexadecimal digits.
        'u' | 'U' => {
            let (number, rest) = parse_digits(rest, if kind == 'u' { 4 } else { 8 }, 16)?;
            let c = char::from_u32(number)?;
            word.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes());
            return Some(rest);
        }
        _ => return None,
    };

    word.push(byte);
    Some(rest)
}

#[cfg(test)]
mod tests {
    use super::{TargetUnion, parse_compare_line, parse_request_line, split_quoted_args};
    use netpipe_store::proto::etcdserverpb::request_op::Request;

    #[test]
    fn conditions_are_etcdctls() {
        let compare = parse_compare_line(r#"mod("a\x00\"b") > "12""#).unwrap();
        assert_eq!(compare.key, b"a\0\"b");
        assert_eq!((compare.result, compare.target), (1, 2));
        assert_eq!(compare.target_union, Some(TargetUnion::ModRevision(12)));

        let compare = parse_compare_line("val(`k`)!= \"é\\u00e9\\101\"").unwrap();
        assert_eq!(compare.target_union, Some(TargetUnion::Value("ééA".as_bytes().to_vec())));

        let lease = parse_compare_line(r#"lease("k") = "ff""#).unwrap();
        assert_eq!(lease.target_union, Some(TargetUnion::Lease(255)));

        for invalid in [
            "",
            "mod",
            r#"mod("k")"#,
            r#"mod("k") = 3"#,
            r#"mod("k") == "3""#,
            r#"mod("k") = "x""#,
            r#"mod(k) = "3""#,
            r#"size("k") = "3""#,
            r#"mod("k") = "3" and"#,
            r#"mod("k\q") = "3""#,
            r#"mod("k\xé") = "3""#,
        ] {
            assert!(parse_compare_line(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn operations_are_those_of_the_command_line() {
        let Some(Request::RequestPut(put)) =
            parse_request_line(r#"put 'a key' "a\nvalue" --prev-kv"#).unwrap().request
        else {
            panic!("no put");
        };
        assert_eq!(put.key, b"a key");
        assert_eq!(put.value, b"a\nvalue");
        assert!(put.prev_kv);

        let Some(Request::RequestDeleteRange(del)) =
            parse_request_line("del a --prefix").unwrap().request
        else {
            panic!("no del");
        };
        assert_eq!(del.range_end, b"b");

        for invalid in ["put", "put k", "steal k", "get", "put \"k v", "get k --sideways"] {
            assert!(parse_request_line(invalid).is_err(), "{invalid}");
        }
    }

    #[test]
    fn words_end_with_blanks_and_quotes() {
        let words = split_quoted_args(r#"watch  a"b "c d"'e f'"#).unwrap();
        assert_eq!(words, ["watch", "a\"b", "c d", "e f"]);
    }
}
