//! `netpipe kv get`: prints a key or a range of keys.

use clap::{Args, ValueEnum};

use super::json::{kv_to_etcdctl_json, kv_to_netpipe_json};
use super::prelude::*;
use super::store::KvCommandStore;
use super::value_format::KeyRangeArgs;
use netpipe_store::proto::etcdserverpb::range_request::{SortOrder, SortTarget};

/// Print a key, or the keys of a range
///
/// Prints each key and its value on separate lines. With RANGE_END, the range starts at KEY and
/// ends before RANGE_END.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  netpipe kv get config/mtu
  netpipe kv get config/ --prefix --keys-only
  netpipe kv get a c --rev 12 --sort-by modify --order descend")]
pub struct KvGetArgs {
    #[command(flatten)]
    keys: KeyRangeArgs,
    /// Read the keys as of this revision
    #[arg(long, value_name = "REVISION", default_value_t = 0)]
    rev: i64,
    /// The maximum number of keys
    #[arg(long, value_name = "COUNT", default_value_t = 0)]
    limit: i64,
    /// The field to sort by
    #[arg(long, value_name = "TARGET", ignore_case = true)]
    sort_by: Option<SortByArg>,
    /// The sort order
    #[arg(long, ignore_case = true)]
    order: Option<SortOrderArg>,
    /// Print only the keys
    #[arg(long, conflicts_with = "count_only")]
    keys_only: bool,
    /// Print only the number of keys
    #[arg(long)]
    count_only: bool,
    /// Print only the values
    #[arg(long)]
    print_value_only: bool,
    /// The consistency of the answer: linearizable or serializable
    #[arg(long, value_name = "l|s", default_value = "l")]
    consistency: ReadConsistency,
    /// Return only keys that were created at this revision or later
    #[arg(long, value_name = "REVISION", default_value_t = 0)]
    min_create_rev: i64,
    /// Return only keys that were created at this revision or earlier
    #[arg(long, value_name = "REVISION", default_value_t = 0)]
    max_create_rev: i64,
    /// Return only keys that were last changed at this revision or later
    #[arg(long, value_name = "REVISION", default_value_t = 0)]
    min_mod_rev: i64,
    /// Return only keys that were last changed at this revision or earlier
    #[arg(long, value_name = "REVISION", default_value_t = 0)]
    max_mod_rev: i64,
}

/// The consistency of a read.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum ReadConsistency {
    /// The latest data.
    #[value(name = "l", alias = "linearizable")]
    Linearizable,
    /// The server's own data, which may be older.
    #[value(name = "s", alias = "serializable")]
    Serializable,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum SortByArg {
    Create,
    Key,
    Modify,
    Value,
    Version,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum SortOrderArg {
    Ascend,
    Descend,
}

impl KvGetArgs {
    pub fn to_request(&self) -> Result<pb::RangeRequest> {
        for (name, min, max) in [
            ("create", self.min_create_rev, self.max_create_rev),
            ("mod", self.min_mod_rev, self.max_mod_rev),
        ] {
            if max > 0 && min > max {
                let text = format!("--min-{name}-rev {min} is above --max-{name}-rev {max}");
                return Err(Error::usage(text));
            }
        }

        let (key, range_end) = self.keys.clone().into_key_range();
        let order = match self.order {
            None => SortOrder::None,
            Some(SortOrderArg::Ascend) => SortOrder::Ascend,
            Some(SortOrderArg::Descend) => SortOrder::Descend,
        };
        let target = match self.sort_by {
            None | Some(SortByArg::Key) => SortTarget::Key,
            Some(SortByArg::Create) => SortTarget::Create,
            Some(SortByArg::Modify) => SortTarget::Mod,
            Some(SortByArg::Value) => SortTarget::Value,
            Some(SortByArg::Version) => SortTarget::Version,
        };

        Ok(pb::RangeRequest {
            key,
            range_end,
            limit: self.limit,
            revision: self.rev.max(0),
            sort_order: order.into(),
            sort_target: target.into(),
            serializable: self.consistency == ReadConsistency::Serializable,
            keys_only: self.keys_only,
            count_only: self.count_only,
            min_mod_revision: self.min_mod_rev,
            max_mod_revision: self.max_mod_rev,
            min_create_revision: self.min_create_rev,
            max_create_revision: self.max_create_rev,
        })
    }

    pub fn run(self, store: &KvCommandStore, mut printer: ResponsePrinter<'_>) -> Result<()> {
        printer.value_only = self.print_value_only;
        let response = store.range(self.to_request()?)?;
        if self.count_only && printer.is_simple_format() {
            printer.out.print_line(&response.count.to_string());
            return Ok(());
        }
        printer.print(&response)
    }
}

impl PrintableResponse for pb::RangeResponse {
    fn write_simple_format(&self, output: &mut OutputBuffer) {
        for kv in &self.kvs {
            output.push_key_value(kv);
        }
    }

    fn write_fields_format(&self, output: &mut OutputBuffer) {
        output.push_header_fields(self.header);
        for kv in &self.kvs {
            // The empty string is the prefix of the field names. A deletion's output uses `Prev`
            // there.
            output.push_key_value_fields("", kv);
        }
        output.push_field("More", self.more);
        output.push_field("Count", self.count);
    }

    fn to_etcdctl_json(&self, _hex: bool) -> OrderedJson {
        let kvs = OrderedJson::from_items(self.kvs.iter().map(kv_to_etcdctl_json));
        json_with_header(
            self.header,
            json_object! { "kvs": kvs, "more": self.more, "count": self.count },
        )
    }

    fn to_json(&self) -> OrderedJson {
        json_object! {
            "revision": header_revision(self.header), "count": self.count, "more": self.more,
            "kvs": OrderedJson::from_items(self.kvs.iter().map(kv_to_netpipe_json)),
        }
    }
}
