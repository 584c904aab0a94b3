//! Prints the response of a `netpipe kv` subcommand in the format that the user has chosen.
//!
//! `--write-out` selects one of etcdctl's formats, so that scripts written for etcdctl keep
//! working. `--json` selects netpipe's own JSON, and takes precedence.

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

/// A subcommand's response, with a method for each output format. The `fields` and `table` formats
/// are optional.
pub trait PrintableResponse {
    fn write_simple_format(&self, output: &mut OutputBuffer);

    /// Writes the response in etcdctl's `fields` format. By default, marks that format as
    /// unsupported.
    fn write_fields_format(&self, output: &mut OutputBuffer) {
        output.is_format_unsupported = true;
    }

    /// Returns the response in etcdctl's `table` format, or `None` if that format is unsupported.
    fn to_table(&self) -> Option<ResponseTable> {
        None
    }

    /// Returns the response in etcdctl's JSON format. With `hex`, member ids are hexadecimal
    /// strings.
    fn to_etcdctl_json(&self, _hex: bool) -> OrderedJson {
        self.to_json()
    }

    fn to_json(&self) -> OrderedJson;
}

/// A table: the column names separated by `|`, and the rows.
pub type ResponseTable = (&'static str, Vec<Vec<String>>);

#[derive(Debug, Default)]
pub struct OutputBuffer {
    text: Vec<u8>,
    pub hex: bool,
    pub value_only: bool,
    is_format_unsupported: bool,
}

impl OutputBuffer {
    pub fn push_line(&mut self, text: impl AsRef<[u8]>) {
        self.text.extend_from_slice(text.as_ref());
        self.text.push(b'\n');
    }

    pub fn push_key_value(&mut self, kv: &KeyValue) {
        if !self.value_only {
            self.push_raw_or_hex_line(&kv.key);
        }
        self.push_raw_or_hex_line(&kv.value);
    }

    fn push_raw_or_hex_line(&mut self, bytes: &[u8]) {
        if self.hex {
            self.push_line(format_hex_escaped(bytes));
        } else {
            self.push_line(bytes);
        }
    }

    pub fn push_field(&mut self, name: &str, value: impl std::fmt::Display) {
        self.push_line(format!("\"{name}\" : {value}"));
    }

    pub fn push_id_field(&mut self, name: &str, id: u64) {
        if self.hex {
            self.push_field(name, format_args!("{id:x}"));
        } else {
            self.push_field(name, id);
        }
    }

    pub fn push_lease_field(&mut self, name: &str, id: i64) {
        if self.hex {
            self.push_field(name, format_args!("{id:016x}"));
        } else {
            self.push_field(name, id);
        }
    }

    pub fn push_header_fields(&mut self, header: Option<ResponseHeader>) {
        let header = header.unwrap_or_default();
        self.push_id_field("ClusterID", header.cluster_id);
        self.push_id_field("MemberID", header.member_id);
        self.push_field("Revision", header.revision);
        self.push_field("RaftTerm", header.raft_term);
    }

    pub fn push_key_value_fields(&mut self, prefix: &str, kv: &KeyValue) {
        self.push_field(&format!("{prefix}Key"), format_go_quoted(&kv.key));
        self.push_field(&format!("{prefix}CreateRevision"), kv.create_revision);
        self.push_field(&format!("{prefix}ModRevision"), kv.mod_revision);
        self.push_field(&format!("{prefix}Version"), kv.version);
        self.push_field(&format!("{prefix}Value"), format_go_quoted(&kv.value));
        self.push_lease_field(&format!("{prefix}Lease"), kv.lease);
    }
}

#[derive(Debug, Clone, Copy)]
pub struct ResponsePrinter<'a> {
    pub out: &'a ConsolePrinter,
    /// The format, unless --json was given.
    pub format: WriteOutFormat,
    /// Whether keys, values and ids are in hexadecimal.
    pub hex: bool,
    /// Whether the `simple` format prints only values, without their keys.
    pub value_only: bool,
}

impl ResponsePrinter<'_> {
    pub fn print(&self, response: &dyn PrintableResponse) -> Result<()> {
        if self.out.is_json() {
            self.out.print_json(&response.to_json());
            Ok(())
        } else {
            self.print_etcdctl_format(response)
        }
    }

    /// Prints one response of a stream. With `--json`, each response is one line.
    pub fn print_stream_item(&self, response: &dyn PrintableResponse) -> Result<()> {
        if self.out.is_json() {
            self.print_json_line(&response.to_json())?;
        } else {
            self.print_etcdctl_format(response)?;
        }
        self.out.check_stdout_open()
    }

    pub fn print_json_line(&self, value: &OrderedJson) -> Result<()> {
        let line = serde_json::to_string(value).or_fail_with(|| "cannot write JSON".into())?;
        self.out.write_raw(format!("{line}\n").as_bytes());
        Ok(())
    }

    pub fn is_simple_format(&self) -> bool {
        self.format == WriteOutFormat::Simple && !self.out.is_json()
    }

    fn print_etcdctl_format(&self, response: &dyn PrintableResponse) -> Result<()> {
        let mut output =
            OutputBuffer { hex: self.hex, value_only: self.value_only, ..OutputBuffer::default() };

        match self.format {
            WriteOutFormat::Simple => response.write_simple_format(&mut output),
            WriteOutFormat::Fields => response.write_fields_format(&mut output),
            WriteOutFormat::Json => {
                return self.print_json_line(&response.to_etcdctl_json(self.hex));
            }
            WriteOutFormat::Table => match response.to_table() {
                Some((header, rows)) => {
                    let header: Vec<_> = header.split('|').collect();
                    self.out.print_boxed_table(&header, rows);
                }
                None => output.is_format_unsupported = true,
            },
        }

        if output.is_format_unsupported {
            let format = format!("{:?}", self.format).to_lowercase();
            return Err(Error::usage(format!("this subcommand has no output format `{format}`"))
                .with_hint("use `--write-out simple`, `--write-out json` or `--json`"));
        }
        self.out.print_bytes(&output.text);
        Ok(())
    }
}

#[derive(Debug)]
pub struct SuccessMessage {
    header: Option<ResponseHeader>,
    text: String,
    json: OrderedJson,
}

impl SuccessMessage {
    /// Creates a message with `text` for the `simple` format and `json` for `--json`.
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
