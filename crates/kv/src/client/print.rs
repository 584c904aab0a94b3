//! The output formats: etcdctl's (`--write-out`), and netpipe's `--json`.

use clap::ValueEnum;

use super::json::{Json, headed, object};
use super::value::{hex, quoted};
use netpipe_base::{Context as _, Error, Result};
use netpipe_console::output::Output;
use netpipe_store::proto::etcdserverpb::ResponseHeader;
use netpipe_store::proto::mvccpb::KeyValue;

/// etcdctl's forms.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum)]
pub enum Form {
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
pub trait Answer {
    /// etcdctl's lines.
    fn simple(&self, page: &mut Page);

    /// etcdctl's fields, if it has any.
    fn fields(&self, page: &mut Page) {
        page.has_no_form = true;
    }

    /// etcdctl's table, if it has one.
    fn table(&self) -> Option<Table> {
        None
    }

    /// etcdctl's JSON; ids of members are text in hexadecimal if `hex` is set.
    fn etcd(&self, _hex: bool) -> Json {
        self.json()
    }

    /// netpipe's JSON.
    fn json(&self) -> Json;
}

/// A table: the names of the columns, with `|` between them, and the rows.
pub type Table = (&'static str, Vec<Vec<String>>);

/// Lines that may hold any bytes.
#[derive(Debug, Default)]
pub struct Page {
    text: Vec<u8>,
    /// Whether keys, values and ids are in hexadecimal.
    pub hex: bool,
    /// Whether keys are left out.
    pub value_only: bool,
    /// Whether the answer lacks the requested format.
    has_no_form: bool,
}

impl Page {
    pub fn line(&mut self, text: impl AsRef<[u8]>) {
        self.text.extend_from_slice(text.as_ref());
        self.text.push(b'\n');
    }

    /// Adds a key's line, and its value's.
    pub fn key_value(&mut self, kv: &KeyValue) {
        if !self.value_only {
            self.bytes(&kv.key);
        }
        self.bytes(&kv.value);
    }

    fn bytes(&mut self, bytes: &[u8]) {
        match self.hex {
            true => self.line(hex(bytes)),
            false => self.line(bytes),
        }
    }

    pub fn field(&mut self, name: &str, value: impl std::fmt::Display) {
        self.line(format!("\"{name}\" : {value}"));
    }

    /// Adds a member's or a cluster's id.
    pub fn id(&mut self, name: &str, id: u64) {
        match self.hex {
            true => self.field(name, format_args!("{id:x}")),
            false => self.field(name, id),
        }
    }

    /// Adds a lease's id.
    pub fn lease(&mut self, name: &str, id: i64) {
        match self.hex {
            true => self.field(name, format_args!("{id:016x}")),
            false => self.field(name, id),
        }
    }

    pub fn header(&mut self, header: Option<ResponseHeader>) {
        let header = header.unwrap_or_default();
        self.id("ClusterID", header.cluster_id);
        self.id("MemberID", header.member_id);
        self.field("Revision", header.revision);
        self.field("RaftTerm", header.raft_term);
    }

    /// Adds the fields of a key; their names begin with `before`.
    pub fn key_value_fields(&mut self, before: &str, kv: &KeyValue) {
        self.field(&format!("{before}Key"), quoted(&kv.key));
        self.field(&format!("{before}CreateRevision"), kv.create_revision);
        self.field(&format!("{before}ModRevision"), kv.mod_revision);
        self.field(&format!("{before}Version"), kv.version);
        self.field(&format!("{before}Value"), quoted(&kv.value));
        self.lease(&format!("{before}Lease"), kv.lease);
    }
}

#[derive(Debug, Clone, Copy)]
pub struct Printer<'a> {
    pub out: &'a Output,
    /// The format, unless --json was given.
    pub form: Form,
    /// Whether keys, values and ids are in hexadecimal.
    pub hex: bool,
    /// Whether the simple form has no keys.
    pub value_only: bool,
}

impl Printer<'_> {
    /// Prints a single answer.
    pub fn print(&self, answer: &dyn Answer) -> Result<()> {
        match self.out.is_json() {
            true => {
                self.out.json(&answer.json());
                Ok(())
            }
            false => self.print_etcds(answer),
        }
    }

    /// Prints one answer of many: JSON is a line each.
    pub fn print_next(&self, answer: &dyn Answer) -> Result<()> {
        match self.out.is_json() {
            true => self.json_line(&answer.json())?,
            false => self.print_etcds(answer)?,
        }
        self.out.check()
    }

    pub fn json_line(&self, value: &Json) -> Result<()> {
        let line = serde_json::to_string(value).or_failed(|| "cannot write JSON".into())?;
        self.out.raw(format!("{line}\n").as_bytes());
        Ok(())
    }

    /// Whether the output is for people: neither JSON nor fields.
    pub fn is_simple(&self) -> bool {
        self.form == Form::Simple && !self.out.is_json()
    }

    fn print_etcds(&self, answer: &dyn Answer) -> Result<()> {
        let mut page = Page {
            hex: self.hex,
            value_only: self.value_only,
            ..Page::default()
        };
        match self.form {
            Form::Simple => answer.simple(&mut page),
            Form::Fields => answer.fields(&mut page),
            Form::Json => return self.json_line(&answer.etcd(self.hex)),
            Form::Table => match answer.table() {
                Some((head, rows)) => {
                    let head: Vec<_> = head.split('|').collect();
                    self.out.boxed_table(&head, rows);
                }
                None => page.has_no_form = true,
            },
        }
        if page.has_no_form {
            let form = format!("{:?}", self.form).to_lowercase();
            return Err(
                Error::usage(format!("this subcommand has no output format `{form}`"))
                    .hint("use `--write-out simple`, `--write-out json` or `--json`"),
            );
        }
        self.out.bytes(&page.text);
        Ok(())
    }
}

/// An answer that only reports success.
#[derive(Debug)]
pub struct Done {
    header: Option<ResponseHeader>,
    text: String,
    json: Json,
}

impl Done {
    /// One with its line for people, and its fields for programs.
    pub fn new(header: Option<ResponseHeader>, text: impl Into<String>, json: Json) -> Self {
        let text = text.into();
        Self { header, text, json }
    }
}

impl Answer for Done {
    fn simple(&self, page: &mut Page) {
        page.line(&self.text);
    }

    fn fields(&self, page: &mut Page) {
        page.header(self.header);
    }

    fn etcd(&self, _hex: bool) -> Json {
        headed(self.header, object! {})
    }

    fn json(&self) -> Json {
        self.json.clone()
    }
}
