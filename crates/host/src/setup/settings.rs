//! Produces the new text of `/etc/netpipe/netpipe.toml` when `netpipe setup` saves its options.
//!
//! Administrators edit this file too, so comments, unchanged lines and even DOS line endings stay
//! as they were. Only the table `[member]` is rewritten as a whole if it changes.

use serde_json::Value;
use toml_edit::{DocumentMut, Item, TableLike};

use netpipe_base::{Result, ResultExt as _};
use netpipe_context::HostGlobalOptions;
use netpipe_context::settings_file::{KvServeSettings, MEMBER_TOML_TABLE, SettingsFile};

const HEADER_COMMENT: &str = "\
# The settings of netpipe on this host: see netpipe-setup(1). Options and NETPIPE_* variables go
# before them. A running agent follows a change; `netpipe doctor` shows what counts.
";

const RETENTION_KEY: &str = "auto-compaction-retention";
const DEFAULT_RETENTION: &str = "1h";

/// Returns the settings file's text with `options` applied. If `member` is given, it replaces the
/// table `[member]`, which has the options of `netpipe kv serve`.
pub(super) fn render_settings_file(
    file: &SettingsFile,
    options: &HostGlobalOptions,
    member: Option<&KvServeSettings>,
) -> Result<String> {
    let old_text = file.text.as_deref().unwrap_or(HEADER_COMMENT);
    let changed_member = find_changed_kv_serve_settings(file, member);
    let changed_options = list_changed_options(file, options);
    if changed_options.is_empty() && changed_member.is_none() {
        return Ok(old_text.to_owned());
    }

    let unix_text = with_unix_line_endings(old_text);
    // Split off the leading comment: it is about the whole file, and must not be removed with the
    // first setting.
    let (head, body) = split_leading_comment(&unix_text);
    let document = body.parse::<DocumentMut>();
    let mut document = document.or_fail_with(|| "cannot write the settings".into())?;

    for (key, value) in changed_options {
        set_or_remove_toml_key(document.as_table_mut(), key, value.as_ref());
    }
    if let Some(member) = changed_member {
        document.insert(MEMBER_TOML_TABLE, Item::Table(build_kv_serve_toml_table(&member)));
    }
    Ok(with_line_endings_of(old_text, format!("{head}{document}")))
}

/// Returns the `kv serve` options to write, or `None` if none are requested or the file already has
/// them.
fn find_changed_kv_serve_settings(
    file: &SettingsFile,
    requested: Option<&KvServeSettings>,
) -> Option<KvServeSettings> {
    let saved = file.member.as_ref();
    let member = with_default_compaction_retention(requested?.clone(), saved);
    (saved != Some(&member)).then_some(member)
}

/// Returns the key and the new value of each option that differs from the file. A value of `None`
/// removes the option.
fn list_changed_options(
    file: &SettingsFile,
    options: &HostGlobalOptions,
) -> Vec<(&'static str, Option<Value>)> {
    // If there is no file yet, compare with the defaults, so that every option that is set gets
    // written.
    let old_options = match file.text {
        Some(_) => file.options.list_option_names_and_values(),
        None => HostGlobalOptions::default().list_option_names_and_values(),
    };

    let mut changed = Vec::new();
    for (new, old) in options.list_option_names_and_values().into_iter().zip(old_options) {
        if new != old {
            changed.push(new);
        }
    }
    changed
}

/// Returns `text` with each line, including the last, ending in a plain newline.
fn with_unix_line_endings(text: &str) -> String {
    let missing_newline = if text.ends_with('\n') { "" } else { "\n" };
    text.replace("\r\n", "\n") + missing_newline
}

fn with_line_endings_of(model: &str, unix_text: String) -> String {
    if model.contains("\r\n") { unix_text.replace('\n', "\r\n") } else { unix_text }
}

fn split_leading_comment(text: &str) -> (&str, &str) {
    let comment_length = text
        .split_inclusive('\n')
        .take_while(|line| line.trim().is_empty() || line.starts_with('#'))
        .map(str::len)
        .sum();
    text.split_at(comment_length)
}

/// Converts the `kv serve` settings to a TOML table, with `true` and `false` as booleans.
fn build_kv_serve_toml_table(member: &KvServeSettings) -> toml_edit::Table {
    let mut table = toml_edit::Table::new();
    table.decor_mut().set_prefix("\n");
    for (key, text) in member {
        let value = match text.parse::<bool>() {
            Ok(flag) => Value::Bool(flag),
            Err(_) => Value::from(text.as_str()),
        };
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
    if !settings_may_set_compaction_retention(&member)
        && should_get_default_retention(&member, former)
    {
        member.insert(RETENTION_KEY, DEFAULT_RETENTION.into());
    }
    member
}

/// Returns whether the settings decide the retention themselves: directly, through a configuration
/// file, or by counting revisions instead of time.
fn settings_may_set_compaction_retention(member: &KvServeSettings) -> bool {
    let counts_revisions =
        member.get("auto-compaction-mode").is_some_and(|mode| mode == "revision");
    counts_revisions || member.contains_key(RETENTION_KEY) || member.contains_key("config-file")
}

/// Returns whether the server is new, or already had the default retention in its `former` settings.
fn should_get_default_retention(
    member: &KvServeSettings,
    former: Option<&KvServeSettings>,
) -> bool {
    if let Some(former) = former {
        return former.get(RETENTION_KEY).is_some_and(|retention| retention == DEFAULT_RETENTION);
    }

    // A server that has run before has left `member.json` in its data directory.
    let Some(data_dir) = member.get("data-dir") else {
        return true;
    };
    !std::path::Path::new(data_dir).join("member.json").exists()
}

/// Sets `key`, keeping the spacing and comment around its old value. Removes the key if `value` is
/// `None`.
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
        assert_eq!(render_changed_settings(before, "kv = ['a:1']\nkv-cacert = '/e/ca'"), before);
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
