//! Writes the file of settings. Comments and unchanged lines stay as the administrator wrote them.

use serde_json::Value;
use toml_edit::{DocumentMut, Item, TableLike};

use netpipe_base::{Result, ResultExt as _};
use netpipe_context::HostGlobalOptions;
use netpipe_context::settings_file::{KvServeSettings, MEMBER_TOML_TABLE, SettingsFile};

const HEADER_COMMENT: &str = "\
# The settings of netpipe on this host: see netpipe-setup(1). Options and NETPIPE_* variables go
# before them. A running agent follows a change; `netpipe doctor` shows what counts.
";

/// The file's text with these options, and with this member instead of the one that it has.
pub(super) fn render_settings_file(
    file: &SettingsFile,
    options: &HostGlobalOptions,
    member: Option<&KvServeSettings>,
) -> Result<String> {
    let before = file.text.as_deref().unwrap_or(HEADER_COMMENT);
    let member =
        member.map(|given| with_default_compaction_retention(given.clone(), file.member.as_ref()));
    let member = member
        .as_ref()
        .filter(|member| file.member.as_ref() != Some(member));
    let known = match file.text {
        Some(_) => file.options.name_value_pairs(),
        None => HostGlobalOptions::default().name_value_pairs(),
    };
    let pairs = options.name_value_pairs().into_iter().zip(known);
    let changes: Vec<_> = pairs.filter(|(new, old)| new != old).collect();
    if changes.is_empty() && member.is_none() {
        return Ok(before.to_owned());
    }
    // The first comment is about the whole file, and must not go with the first setting.
    let unix = before.replace("\r\n", "\n") + if before.ends_with('\n') { "" } else { "\n" };
    let lines = unix.split_inclusive('\n');
    let head = lines.take_while(|line| line.trim().is_empty() || line.starts_with('#'));
    let (head, rest) = unix.split_at(head.map(str::len).sum());
    let document = rest.parse::<DocumentMut>();
    let mut document = document.or_fail_with(|| "cannot write the settings".into())?;
    for ((key, value), _) in changes {
        set_or_remove_toml_key(document.as_table_mut(), key, value.as_ref());
    }
    if let Some(member) = member {
        let mut table = toml_edit::Table::new();
        table.decor_mut().set_prefix("\n");
        for (key, text) in member {
            let value = text.parse().map_or(text.as_str().into(), Value::Bool);
            set_or_remove_toml_key(&mut table, key, Some(&value));
        }
        document.insert(MEMBER_TOML_TABLE, Item::Table(table));
    }
    let text = format!("{head}{document}");
    Ok(if before.contains("\r\n") {
        text.replace('\n', "\r\n")
    } else {
        text
    })
}

/// Gives a new member a retention, without which its history fills the store. An existing member keeps its history,
/// which its clients may rely on.
fn with_default_compaction_retention(
    mut member: KvServeSettings,
    former: Option<&KvServeSettings>,
) -> KvServeSettings {
    const RETENTION_KEY: &str = "auto-compaction-retention";
    const DEFAULT_RETENTION: &str = "1h";

    let counts_revisions = member
        .get("auto-compaction-mode")
        .is_some_and(|it| it == "revision");
    let is_chosen = counts_revisions
        || member.contains_key(RETENTION_KEY)
        || member.contains_key("config-file");
    let has_default = |former: &KvServeSettings| {
        former
            .get(RETENTION_KEY)
            .is_some_and(|it| it == DEFAULT_RETENTION)
    };
    let has_data = member
        .get("data-dir")
        .is_some_and(|it| std::path::Path::new(it).join("member.json").exists());
    if !is_chosen && former.map_or(!has_data, has_default) {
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
        Some(before) => {
            *value.decor_mut() = before.decor().clone();
            *before = value;
        }
        None => drop(table.insert(key, Item::Value(value))),
    }
}

fn json_to_toml(value: &Value) -> toml_edit::Value {
    match value {
        Value::Array(all) => all.iter().map(json_to_toml).collect(),
        Value::Bool(is) => (*is).into(),
        Value::Number(number) => number.as_i64().unwrap_or_default().into(),
        other => other.as_str().unwrap_or_default().into(),
    }
}

/// Whether a file has nothing of the administrator's, so that it can go with the setup.
pub(super) fn has_only_header(text: &str) -> bool {
    text == HEADER_COMMENT
}

#[cfg(test)]
mod tests {
    use super::render_settings_file;
    use netpipe_context::settings_file::SettingsFile;

    fn render_changed_settings(before: &str, wanted: &str) -> String {
        let parse = |text: &str| SettingsFile::parse("/e/n.toml".into(), text.into()).unwrap();
        let wanted = parse(wanted);
        render_settings_file(&parse(before), &wanted.options, wanted.member.as_ref()).unwrap()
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
        let wanted = "[member]\nname = 'a'";
        let first = render_changed_settings("", wanted);
        assert!(first.contains("auto-compaction-retention = \"1h\""));
        assert_eq!(render_changed_settings(&first, wanted), first);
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
