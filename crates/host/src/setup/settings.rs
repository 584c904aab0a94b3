//! Renders the settings file. Comments and unchanged lines stay as the administrator wrote them,
//! except in a `[member]` table that changes. That table has the options of the host's `kv serve`
//! server.

use serde_json::Value;
use toml_edit::{DocumentMut, Item, TableLike};

use netpipe_base::{Result, ResultExt as _};
use netpipe_context::HostGlobalOptions;
use netpipe_context::settings_file::{KvServeSettings, MEMBER_TOML_TABLE, SettingsFile};

const HEADER_COMMENT: &str = "\
# The settings of netpipe on this host: see netpipe-setup(1). Options and NETPIPE_* variables go
# before them. A running agent follows a change; `netpipe doctor` shows what counts.
";

/// Returns the settings file's text with `options` applied, and with its member table replaced by
/// `member` if that is given.
pub(super) fn render_settings_file(
    file: &SettingsFile,
    options: &HostGlobalOptions,
    member: Option<&KvServeSettings>,
) -> Result<String> {
    let old_text = file.text.as_deref().unwrap_or(HEADER_COMMENT);
    let member = member
        .map(|member| with_default_compaction_retention(member.clone(), file.member.as_ref()));
    let member = member
        .as_ref()
        .filter(|member| file.member.as_ref() != Some(member));

    // Find the settings that change. If there are none, keep the text exactly as it is.
    let old_pairs = match file.text {
        Some(_) => file.options.name_value_pairs(),
        None => HostGlobalOptions::default().name_value_pairs(),
    };
    let pairs = options.name_value_pairs().into_iter().zip(old_pairs);
    let changes: Vec<_> = pairs.filter(|(new, old)| new != old).collect();
    if changes.is_empty() && member.is_none() {
        return Ok(old_text.to_owned());
    }

    let unix_text =
        old_text.replace("\r\n", "\n") + if old_text.ends_with('\n') { "" } else { "\n" };
    // Split off the leading comment: it is about the whole file, and must not be removed with the
    // first setting.
    let (head, body) = split_leading_comment(&unix_text);
    let document = body.parse::<DocumentMut>();
    let mut document = document.or_fail_with(|| "cannot write the settings".into())?;

    for ((key, value), _) in changes {
        set_or_remove_toml_key(document.as_table_mut(), key, value.as_ref());
    }
    if let Some(member) = member {
        document.insert(MEMBER_TOML_TABLE, Item::Table(build_member_table(member)));
    }

    let text = format!("{head}{document}");
    Ok(if old_text.contains("\r\n") {
        text.replace('\n', "\r\n")
    } else {
        text
    })
}

/// Splits `text` after its leading comment lines and blank lines.
fn split_leading_comment(text: &str) -> (&str, &str) {
    let comment_length = text
        .split_inclusive('\n')
        .take_while(|line| line.trim().is_empty() || line.starts_with('#'))
        .map(str::len)
        .sum();
    text.split_at(comment_length)
}

/// Converts the `kv serve` settings to a TOML table, with `true` and `false` as booleans.
fn build_member_table(member: &KvServeSettings) -> toml_edit::Table {
    let mut table = toml_edit::Table::new();
    table.decor_mut().set_prefix("\n");
    for (key, text) in member {
        let value = text.parse().map_or(text.as_str().into(), Value::Bool);
        set_or_remove_toml_key(&mut table, key, Some(&value));
    }
    table
}

/// Gives a new store server (`kv serve`) a default compaction retention, without which its history
/// fills the store. An existing server without a retention keeps its history, which its clients may
/// rely on.
fn with_default_compaction_retention(
    mut member: KvServeSettings,
    former: Option<&KvServeSettings>,
) -> KvServeSettings {
    const RETENTION_KEY: &str = "auto-compaction-retention";
    const DEFAULT_RETENTION: &str = "1h";

    let counts_revisions = member
        .get("auto-compaction-mode")
        .is_some_and(|mode| mode == "revision");
    let is_configured = counts_revisions
        || member.contains_key(RETENTION_KEY)
        || member.contains_key("config-file");
    let has_default = |former: &KvServeSettings| {
        former
            .get(RETENTION_KEY)
            .is_some_and(|retention| retention == DEFAULT_RETENTION)
    };
    let has_data = member
        .get("data-dir")
        .is_some_and(|data_dir| std::path::Path::new(data_dir).join("member.json").exists());

    let gets_default = match former {
        Some(former) => has_default(former),
        None => !has_data,
    };
    if !is_configured && gets_default {
        member.insert(RETENTION_KEY, DEFAULT_RETENTION.into());
    }
    member
}

fn set_or_remove_toml_key(table: &mut dyn TableLike, key: &str, value: Option<&Value>) {
    let Some(mut value) = value.map(json_to_toml) else {
        table.remove(key);
        return;
    };
    match table.get_mut(key).and_then(Item::as_value_mut) {
        Some(old_value) => {
            *value.decor_mut() = old_value.decor().clone();
            *old_value = value;
        }
        None => drop(table.insert(key, Item::Value(value))),
    }
}

fn json_to_toml(value: &Value) -> toml_edit::Value {
    match value {
        Value::Array(items) => items.iter().map(json_to_toml).collect(),
        Value::Bool(flag) => (*flag).into(),
        Value::Number(number) => number.as_i64().unwrap_or_default().into(),
        other => other.as_str().unwrap_or_default().into(),
    }
}

/// Returns whether the settings file has only netpipe's header, so that `setup --undo` can remove
/// it.
pub(super) fn has_only_header(text: &str) -> bool {
    text == HEADER_COMMENT
}

#[cfg(test)]
mod tests {
    use super::render_settings_file;
    use netpipe_context::settings_file::SettingsFile;

    fn render_changed_settings(before: &str, desired: &str) -> String {
        let parse = |text: &str| SettingsFile::parse("/e/n.toml".into(), text.into()).unwrap();
        let desired = parse(desired);
        render_settings_file(&parse(before), &desired.options, desired.member.as_ref()).unwrap()
    }

    #[test]
    fn only_changed_settings_are_written() {
        let before = "# ours\r\nkv-cacert='ca'\r\n# the store\r\nkv = 'a:1' # first\r\n";
        assert_eq!(
            render_changed_settings(before, "kv = ['a:1']\nkv-cacert = '/e/ca'"),
            before
        );
        assert_eq!(
            render_changed_settings(before, "kv = 'http://b:1'\nhost-name = 'h'"),
            "# ours\r\n# the store\r\nkv = [\"http://b:1\"] # first\r\nhost-name = \"h\"\r\n"
        );
        assert_eq!(
            render_changed_settings("# ours", "kv = 'embedded'"),
            "# ours\nkv = [\"embedded\"]\n"
        );
    }

    #[test]
    fn a_new_member_gets_a_retention_and_keeps_it() {
        let desired = "[member]\nname = 'a'";
        let first = render_changed_settings("", desired);
        assert!(first.contains("auto-compaction-retention = \"1h\""));
        assert_eq!(render_changed_settings(&first, desired), first);
        assert!(
            !render_changed_settings("", "[member]\nauto-compaction-retention = '0'")
                .contains("1h")
        );
    }

    #[test]
    fn a_member_stays_unless_another_is_given() {
        let before = "[member]\nname = 'a' # one\n";
        assert_eq!(
            render_changed_settings(before, "host-name = 'h'"),
            format!("host-name = \"h\"\n{before}")
        );
        assert_eq!(
            render_changed_settings(before, "[member]\ninsecure = true"),
            "\n[member]\ninsecure = true\n"
        );
    }
}
