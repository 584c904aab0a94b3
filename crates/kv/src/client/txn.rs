//! `netpipe kv txn`. The grammar of its lines is etcdctl's (`etcdctl/ctlv3/command/txn_command.go`).

use std::ffi::OsString;
use std::io::{self, BufRead, Read};
use std::os::unix::ffi::OsStringExt;

use clap::{Args, Parser, Subcommand};

use super::del::Del;
use super::get::Get;
use super::prelude::*;
use super::put::Put;
use super::store::Store;
use netpipe_spec::options::mistake;
use netpipe_spec::shown;
use netpipe_store::proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use netpipe_store::proto::etcdserverpb::request_op::Request;
use netpipe_store::proto::etcdserverpb::response_op::Response;
use netpipe_store::proto::etcdserverpb::{Compare, RequestOp};

/// The maximum size of the input; servers accept less.
const MOST: u64 = 16 << 20;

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
  Register a name unless it is taken:
  printf '%s\\n' 'create(\"name/web\") = \"0\"' '' \\
    'put name/web host-a' '' 'get name/web' | netpipe kv txn")]
pub struct Txn {
    /// Prompt for each part
    #[arg(short, long)]
    interactive: bool,
}

impl Txn {
    pub fn run(self, store: &Store, printer: Printer<'_>) -> Result<()> {
        let mut input = io::stdin().lock().take(MOST);
        let ask = |what: &str| {
            if self.interactive {
                printer.out.line(what);
            }
        };
        ask("compares:");
        let compare = section::<pb::Compare>(&mut input, compare)?;
        ask("success requests (get, put, del):");
        let success = section::<pb::RequestOp>(&mut input, operation)?;
        ask("failure requests (get, put, del):");
        let failure = section::<pb::RequestOp>(&mut input, operation)?;
        if input.limit() == 0 {
            return Err(Error::usage("the transaction is longer than 16 MiB"));
        }
        let request = pb::TxnRequest {
            compare,
            success,
            failure,
        };
        printer.print(&store.txn(request)?)
    }
}

/// Reads lines up to an empty one, or the end.
fn section<T>(input: &mut impl BufRead, parse: fn(&str) -> Result<T>) -> Result<Vec<T>> {
    let mut found = Vec::new();
    loop {
        let mut line = String::new();
        let read = input.read_line(&mut line);
        read.or_failed(|| "cannot read the transaction from stdin".into())?;
        match line.trim() {
            "" => return Ok(found),
            line => found.push(parse(line)?),
        }
        if found.len() > 100_000 {
            return Err(Error::usage("the transaction has more than 100,000 lines"));
        }
    }
}

/// An answer, with the names of its kind in netpipe's JSON and in etcd's.
fn named(response: &Response) -> (&'static str, &'static str, &dyn Answer) {
    match response {
        Response::ResponseRange(answer) => ("get", "response_range", answer),
        Response::ResponsePut(answer) => ("put", "response_put", answer),
        Response::ResponseDeleteRange(answer) => ("del", "response_delete_range", answer),
        Response::ResponseTxn(answer) => ("txn", "response_txn", answer),
    }
}

fn answers(
    txn: &pb::TxnResponse,
) -> impl Iterator<Item = (&'static str, &'static str, &dyn Answer)> {
    let responses = txn.responses.iter();
    responses.filter_map(|op| op.response.as_ref().map(named))
}

impl Answer for pb::TxnResponse {
    fn simple(&self, page: &mut Page) {
        page.line(if self.succeeded { "SUCCESS" } else { "FAILURE" });
        for (.., answer) in answers(self) {
            page.line("");
            answer.simple(page);
        }
    }

    fn fields(&self, page: &mut Page) {
        page.header(self.header);
        page.field("Succeeded", self.succeeded);
        answers(self).for_each(|(.., answer)| answer.fields(page));
    }

    fn etcd(&self, hex: bool) -> Json {
        let responses = answers(self).map(|(_, kind, answer)| {
            let one = Json::Object(vec![(kind, answer.etcd(hex))]);
            object! { "Response": one }
        });
        let responses = Json::list(responses);
        headed(
            self.header,
            object! { "succeeded": self.succeeded, "responses": responses },
        )
    }

    fn json(&self) -> Json {
        let responses = answers(self);
        let responses =
            responses.map(|(kind, _, answer)| Json::Object(vec![(kind, answer.json())]));
        object! {
            "revision": revision(self.header), "succeeded": self.succeeded,
            "responses": Json::list(responses),
        }
    }
}

/// The requests that a transaction can have.
#[derive(Debug, Parser)]
#[command(
    no_binary_name = true,
    disable_help_flag = true,
    disable_help_subcommand = true
)]
struct Line {
    #[command(subcommand)]
    operation: Operation,
}

#[derive(Debug, Subcommand)]
enum Operation {
    Get(Get),
    Put(Put),
    Del(Del),
}

/// Reads a line such as `put key "a value" --prev-kv`.
fn operation(line: &str) -> Result<RequestOp> {
    let wrong = |why: String| {
        let hint = "a line is `put KEY VALUE`, `get KEY` or `del KEY`, with their options";
        Error::usage(format!("cannot read `{}`: {why}", shown(line))).hint(hint)
    };
    let words = words(line).ok_or_else(|| wrong("a quoted word is malformed".into()))?;
    let parsed = Line::try_parse_from(words).map_err(|error| wrong(mistake(&error)))?;
    let request = match parsed.operation {
        Operation::Get(get) => Request::RequestRange(get.request()?),
        Operation::Put(put) => {
            Request::RequestPut(put.request(|| Err(wrong("it has no value".into())))?)
        }
        Operation::Del(del) => Request::RequestDeleteRange(del.request()),
    };
    Ok(RequestOp {
        request: Some(request),
    })
}

/// Splits a line into words. A word in double quotes has Go's escapes, one in single quotes is
/// as it stands; other words end with a blank. None if an escape is wrong.
pub fn words(line: &str) -> Option<Vec<OsString>> {
    let mut words = Vec::new();
    let mut rest = line.trim_start();
    while let Some(first) = rest.chars().next() {
        let (word, after) = match first {
            '"' => unquoted(rest)?,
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

fn result(sign: &str) -> Option<CompareResult> {
    match sign {
        "=" => Some(CompareResult::Equal),
        "!=" => Some(CompareResult::NotEqual),
        "<" => Some(CompareResult::Less),
        ">" => Some(CompareResult::Greater),
        _ => None,
    }
}

/// The compared field of a key, and the value that it is compared with.
fn target_of(name: &str, value: Vec<u8>) -> Option<(CompareTarget, TargetUnion)> {
    let number = |radix| {
        let text = std::str::from_utf8(&value).ok()?;
        i64::from_str_radix(text, radix).ok()
    };
    Some(match name {
        "ver" | "version" => (CompareTarget::Version, TargetUnion::Version(number(10)?)),
        "c" | "create" => (
            CompareTarget::Create,
            TargetUnion::CreateRevision(number(10)?),
        ),
        "m" | "mod" => (CompareTarget::Mod, TargetUnion::ModRevision(number(10)?)),
        "lease" => (CompareTarget::Lease, TargetUnion::Lease(number(16)?)),
        "val" | "value" => (CompareTarget::Value, TargetUnion::Value(value)),
        _ => return None,
    })
}

/// Reads a condition such as `mod("key") > "3"`.
fn compare(line: &str) -> Result<Compare> {
    let wrong = || {
        Error::usage(format!("cannot read the condition `{}`", shown(line)))
            .hint("conditions look like mod(\"key\") > \"3\" and value(\"key\") = \"text\"")
    };
    let (target, rest) = line.split_once('(').ok_or_else(wrong)?;
    let (key, rest) = unquoted(rest.trim_start()).ok_or_else(wrong)?;
    let rest = rest.strip_prefix(')').ok_or_else(wrong)?.trim_start();
    let end = rest.find([' ', '\t', '"', '`']).ok_or_else(wrong)?;
    let (sign, rest) = rest.split_at(end);
    let (value, rest) = unquoted(rest.trim_start()).ok_or_else(wrong)?;
    if !rest.trim().is_empty() {
        return Err(wrong());
    }
    let result = result(sign).ok_or_else(wrong)?;
    let (target, union) = target_of(target.trim(), value).ok_or_else(wrong)?;
    Ok(Compare {
        result: result.into(),
        target: target.into(),
        key,
        range_end: Vec::new(),
        target_union: Some(union),
    })
}

/// Reads a string as Go quotes it, in double quotes or backquotes; with what follows it.
fn unquoted(text: &str) -> Option<(Vec<u8>, &str)> {
    if let Some(raw) = text.strip_prefix('`') {
        let (word, after) = raw.split_once('`')?;
        return Some((word.as_bytes().to_vec(), after));
    }
    let mut rest = text.strip_prefix('"')?;
    let mut word = Vec::new();
    loop {
        let end = rest.find(['"', '\\'])?;
        let (plain, more) = rest.split_at(end);
        word.extend_from_slice(plain.as_bytes());
        rest = match more.strip_prefix('\\') {
            None => return Some((word, more.get(1..)?)),
            Some(escape) => unescaped(escape, &mut word)?,
        };
    }
}

/// Adds what an escape stands for, and returns what follows it.
fn unescaped<'a>(escape: &'a str, word: &mut Vec<u8>) -> Option<&'a str> {
    let kind = escape.chars().next()?;
    let rest = escape.get(kind.len_utf8()..)?;
    let coded = |text: &'a str, length: usize, radix| {
        let (digits, rest) = text.split_at_checked(length)?;
        let good = digits.chars().all(|c| c.is_digit(radix));
        let number = u32::from_str_radix(digits, radix).ok()?;
        good.then_some((number, rest))
    };
    let simple = match kind {
        'a' => 7,
        'b' => 8,
        'f' => 12,
        'n' => b'\n',
        'r' => b'\r',
        't' => b'\t',
        'v' => 11,
        '\\' | '"' | '\'' => u8::try_from(kind).ok()?,
        'x' | '0'..='7' => {
            let (number, rest) = match kind {
                'x' => coded(rest, 2, 16)?,
                _ => coded(escape, 3, 8)?,
            };
            word.push(u8::try_from(number).ok()?);
            return Some(rest);
        }
        'u' | 'U' => {
            let (number, rest) = coded(rest, if kind == 'u' { 4 } else { 8 }, 16)?;
            let c = char::from_u32(number)?;
            word.extend_from_slice(c.encode_utf8(&mut [0; 4]).as_bytes());
            return Some(rest);
        }
        _ => return None,
    };
    word.push(simple);
    Some(rest)
}

#[cfg(test)]
mod tests {
    use super::{TargetUnion, compare, operation, words};
    use netpipe_store::proto::etcdserverpb::request_op::Request;

    #[test]
    fn conditions_are_etcdctls() {
        let found = compare(r#"mod("a\x00\"b") > "12""#).unwrap();
        assert_eq!(found.key, b"a\0\"b");
        assert_eq!((found.result, found.target), (1, 2));
        assert_eq!(found.target_union, Some(TargetUnion::ModRevision(12)));
        let found = compare("val(`k`)!= \"é\\u00e9\\101\"").unwrap();
        assert_eq!(
            found.target_union,
            Some(TargetUnion::Value("ééA".as_bytes().to_vec()))
        );
        let lease = compare(r#"lease("k") = "ff""#).unwrap();
        assert_eq!(lease.target_union, Some(TargetUnion::Lease(255)));
        for wrong in [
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
            assert!(compare(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn operations_are_those_of_the_command_line() {
        let Some(Request::RequestPut(put)) = operation(r#"put 'a key' "a\nvalue" --prev-kv"#)
            .unwrap()
            .request
        else {
            panic!("no put");
        };
        assert_eq!(put.key, b"a key");
        assert_eq!(put.value, b"a\nvalue");
        assert!(put.prev_kv);
        let Some(Request::RequestDeleteRange(del)) = operation("del a --prefix").unwrap().request
        else {
            panic!("no del");
        };
        assert_eq!(del.range_end, b"b");
        for wrong in [
            "put",
            "put k",
            "steal k",
            "get",
            "put \"k v",
            "get k --sideways",
        ] {
            assert!(operation(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn words_end_with_blanks_and_quotes() {
        let found = words(r#"watch  a"b "c d"'e f'"#).unwrap();
        assert_eq!(found, ["watch", "a\"b", "c d", "e f"]);
    }
}
