//! The output formats: etcdctl's (`--write-out`), and netpipe's `--json`.

use clap::ValueEnum;

use super::json::{OrderedJson, json_object, json_with_header};
use super::value_format::{format_go_quoted, format_hex_escaped};
use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_console::output::ConsolePrinter;
use netpipe_store::proto::etcdserverpb::ResponseHeader;
use netpipe_store::proto::mvccpb::KeyValue;

/// etcdctl's forms.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub enum WriteOutFormat {
    /// Plain lines
    #[default]
    Simple,
    /// etcdctl's JSON on one line, with keys and values in base64
    Json,
    /// One field on each line
    Fields,
    /// A table
    Table,
}

/// The answer of a subcommand, in all formats.
pub trait PrintableResponse {
    /// etcdctl's lines.
    fn write_simple_format(&self, output: &mut OutputBuffer);

    /// etcdctl's fields, if it has any.
    fn write_fields_format(&self, output: &mut OutputBuffer) {
        output.has_no_form = true;
    }

    /// etcdctl's table, if it has one.
    fn to_table(&self) -> Option<ResponseTable> {
        None
    }

    /// etcdctl's JSON; ids of members are text in hexadecimal if `hex` is set.
    fn to_etcdctl_json(&self, _hex: bool) -> OrderedJson {
        self.to_json()
    }

    /// netpipe's JSON.
    fn to_json(&self) -> OrderedJson;
}

/// A table: the names of the columns, with `|` between them, and the rows.
pub type ResponseTable = (&'static str, Vec<Vec<String>>);

/// Lines that may hold any bytes.
#[derive(Debug, Default)]
pub struct OutputBuffer {
    text: Vec<u8>,
    /// Whether keys, values and ids are in hexadecimal.
    pub hex: bool,
    /// Whether keys are left out.
    pub value_only: bool,
    /// Whether the answer lacks the requested format.
    has_no_form: bool,
}

impl OutputBuffer {
    pub fn push_line(&mut self, text: impl AsRef<[u8]>) {
        self.text.extend_from_slice(text.as_ref());
        self.text.push(b'\n');
    }

    /// Adds a key's line, and its value's.
    pub fn push_key_value(&mut self, kv: &KeyValue) {
        if !self.value_only {
            self.push_raw_or_hex_line(&kv.key);
        }
        self.push_raw_or_hex_line(&kv.value);
    }

    fn push_raw_or_hex_line(&mut self, bytes: &[u8]) {
        if self.hex {
            self.push_line(format_hex_escaped(bytes))
        } else {
            self.push_line(bytes)
        }
    }

    pub fn push_field(&mut self, name: &str, value: impl std::fmt::Display) {
        self.push_line(format!("\"{name}\" : {value}"));
    }

    /// Adds a member's or a cluster's id.
    pub fn push_id_field(&mut self, name: &str, id: u64) {
        if self.hex {
            self.push_field(name, format_args!("{id:x}"))
        } else {
            self.push_field(name, id)
        }
    }

    /// Adds a lease's id.
    pub fn push_lease_field(&mut self, name: &str, id: i64) {
        if self.hex {
            self.push_field(name, format_args!("{id:016x}"))
        } else {
            self.push_field(name, id)
        }
    }

    pub fn push_header_fields(&mut self, header: Option<ResponseHeader>) {
        let header = header.unwrap_or_default();
        self.push_id_field("ClusterID", header.cluster_id);
        self.push_id_field("MemberID", header.member_id);
        self.push_field("Revision", header.revision);
        self.push_field("RaftTerm", header.raft_term);
    }

    /// Adds the fields of a key; their names begin with `before`.
    pub fn push_key_value_fields(&mut self, before: &str, kv: &KeyValue) {
        self.push_field(&format!("{before}Key"), format_go_quoted(&kv.key));
        self.push_field(&format!("{before}CreateRevision"), kv.create_revision);
        self.push_field(&format!("{before}ModRevision"), kv.mod_revision);
        self.push_field(&format!("{before}Version"), kv.version);
        self.push_field(&format!("{before}Value"), format_go_quoted(&kv.value));
        self.push_lease_field(&format!("{before}Lease"), kv.lease);
    }
}

#[derive(Debug, Clone, Copy)]
pub struct ResponsePrinter<'a> {
    pub out: &'a ConsolePrinter,
    /// The format, unless --json was given.
    pub form: WriteOutFormat,
    /// Whether keys, values and ids are in hexadecimal.
    pub hex: bool,
    /// Whether the simple form has no keys.
    pub value_only: bool,
}

impl ResponsePrinter<'_> {
    /// Prints a single answer.
    pub fn print(&self, answer: &dyn PrintableResponse) -> Result<()> {
        if self.out.is_json() {
            self.out.print_json(&answer.to_json());
            Ok(())
        } else {
            self.print_etcdctl_format(answer)
        }
    }

    /// Prints one answer of many: JSON is a line each.
    pub fn print_stream_item(&self, answer: &dyn PrintableResponse) -> Result<()> {
        if self.out.is_json() {
            self.print_json_line(&answer.to_json())?
        } else {
            self.print_etcdctl_format(answer)?
        }
        self.out.check_stdout_open()
    }

    pub fn print_json_line(&self, value: &OrderedJson) -> Result<()> {
        let line = serde_json::to_string(value).or_fail_with(|| "cannot write JSON".into())?;
        self.out.write_raw(format!("{line}\n").as_bytes());
        Ok(())
    }

    /// Whether the output is for people: neither JSON nor fields.
    pub fn is_simple_format(&self) -> bool {
        self.form == WriteOutFormat::Simple && !self.out.is_json()
    }

    fn print_etcdctl_format(&self, answer: &dyn PrintableResponse) -> Result<()> {
        let mut page = OutputBuffer {
            hex: self.hex,
            value_only: self.value_only,
            ..OutputBuffer::default()
        };
        match self.form {
            WriteOutFormat::Simple => answer.write_simple_format(&mut page),
            WriteOutFormat::Fields => answer.write_fields_format(&mut page),
            WriteOutFormat::Json => return self.print_json_line(&answer.to_etcdctl_json(self.hex)),
            WriteOutFormat::Table => match answer.to_table() {
                Some((head, rows)) => {
                    let head: Vec<_> = head.split('|').collect();
                    self.out.print_boxed_table(&head, rows);
                }
                None => page.has_no_form = true,
            },
        }
        if page.has_no_form {
            let form = format!("{:?}", self.form).to_lowercase();
            return Err(
                Error::usage(format!("this subcommand has no output format `{form}`"))
                    .with_hint("use `--write-out simple`, `--write-out json` or `--json`"),
            );
        }
        self.out.print_bytes(&page.text);
        Ok(())
    }
}

/// An answer that only reports success.
#[derive(Debug)]
pub struct SuccessMessage {
    header: Option<ResponseHeader>,
    text: String,
    json: OrderedJson,
}

impl SuccessMessage {
    /// One with its line for people, and its fields for programs.
    pub fn new(header: Option<ResponseHeader>, text: impl Into<String>, json: OrderedJson) -> Self {
        let text = text.into();
        Self { header, text, json }
    }
}

impl PrintableResponse for SuccessMessage {
    fn write_simple_format(&self, output: &mut OutputBuffer) {
        output.push_line(&self.text);
    }

    fn write_fields_format(&self, output: &mut OutputBuffer) {
        output.push_header_fields(self.header);
    }

    fn to_etcdctl_json(&self, _hex: bool) -> OrderedJson {
        json_with_header(self.header, json_object! {})
    }

    fn to_json(&self) -> OrderedJson {
        self.json.clone()
    }
}
