//! `netpipe kv get`

use clap::{Args, ValueEnum};

use super::json::{etcd_key_value, key_value};
use super::prelude::*;
use super::store::Store;
use super::value::Keys;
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
pub struct Get {
    #[command(flatten)]
    keys: Keys,
    /// Read the keys as of this revision
    #[arg(long, value_name = "REVISION", default_value_t = 0)]
    rev: i64,
    /// The maximum number of keys
    #[arg(long, value_name = "COUNT", default_value_t = 0)]
    limit: i64,
    /// The field to sort by
    #[arg(long, value_name = "TARGET", ignore_case = true)]
    sort_by: Option<Target>,
    /// The sort order
    #[arg(long, ignore_case = true)]
    order: Option<Order>,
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
    consistency: Consistency,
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
pub enum Consistency {
    /// The latest data.
    #[value(name = "l", alias = "linearizable")]
    Linearizable,
    /// The server's own data, which may be older.
    #[value(name = "s", alias = "serializable")]
    Serializable,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Target {
    Create,
    Key,
    Modify,
    Value,
    Version,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Order {
    Ascend,
    Descend,
}

impl Get {
    /// The request for the server.
    pub fn request(&self) -> Result<pb::RangeRequest> {
        for (name, least, most) in [
            ("create", self.min_create_rev, self.max_create_rev),
            ("mod", self.min_mod_rev, self.max_mod_rev),
        ] {
            if most > 0 && least > most {
                let text = format!("--min-{name}-rev {least} is above --max-{name}-rev {most}");
                return Err(Error::usage(text));
            }
        }
        let (key, range_end) = self.keys.clone().span();
        let order = match self.order {
            None => SortOrder::None,
            Some(Order::Ascend) => SortOrder::Ascend,
            Some(Order::Descend) => SortOrder::Descend,
        };
        let target = match self.sort_by {
            None | Some(Target::Key) => SortTarget::Key,
            Some(Target::Create) => SortTarget::Create,
            Some(Target::Modify) => SortTarget::Mod,
            Some(Target::Value) => SortTarget::Value,
            Some(Target::Version) => SortTarget::Version,
        };
        Ok(pb::RangeRequest {
            key,
            range_end,
            limit: self.limit,
            revision: self.rev.max(0),
            sort_order: order.into(),
            sort_target: target.into(),
            serializable: self.consistency == Consistency::Serializable,
            keys_only: self.keys_only,
            count_only: self.count_only,
            min_mod_revision: self.min_mod_rev,
            max_mod_revision: self.max_mod_rev,
            min_create_revision: self.min_create_rev,
            max_create_revision: self.max_create_rev,
        })
    }

    pub fn run(self, store: &Store, mut printer: Printer<'_>) -> Result<()> {
        printer.value_only = self.print_value_only;
        let response = store.range(self.request()?)?;
        if self.count_only && printer.is_simple() {
            printer.out.line(&response.count.to_string());
            return Ok(());
        }
        printer.print(&response)
    }
}

impl Answer for pb::RangeResponse {
    fn simple(&self, page: &mut Page) {
        self.kvs.iter().for_each(|kv| page.key_value(kv));
    }

    fn fields(&self, page: &mut Page) {
        page.header(self.header);
        self.kvs.iter().for_each(|kv| page.key_value_fields("", kv));
        page.field("More", self.more);
        page.field("Count", self.count);
    }

    fn etcd(&self, _hex: bool) -> Json {
        let kvs = Json::list(self.kvs.iter().map(etcd_key_value));
        headed(
            self.header,
            object! { "kvs": kvs, "more": self.more, "count": self.count },
        )
    }

    fn json(&self) -> Json {
        object! {
            "revision": revision(self.header), "count": self.count, "more": self.more,
            "kvs": Json::list(self.kvs.iter().map(key_value)),
        }
    }
}
