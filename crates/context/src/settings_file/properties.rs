//! Fuzz test: a settings file either parses, or is rejected with an error that names one of its
//! lines.

use super::SettingsFile;
use netpipe_fuzz::assert_error_printable;

#[test]
fn file_parses_or_error_names_a_valid_line() {
    let samples = [
        "host-name = \"h1\" # a\nstate-dir = 'state'\nengine = \"unix:///run/a.sock\"\n",
        "kv = [\"http://127.0.0.1:2379\", \"[::1]:2379\"]\nkv-user = \"a\"\novs-db = \"/run/a\"\n",
    ];
    let parse = |text: &str| SettingsFile::parse("/a/b.toml".into(), text.into());
    assert!(samples.iter().all(|sample| parse(sample).is_ok()));

    let member = "[member]\nname = \"a\"\nsnapshot-count = 500\nclient-cert-auth = true\n";
    netpipe_fuzz::fuzz_text(200, &[samples[0], samples[1], member], &|text| {
        let is_valid_line = |location: &str| {
            let number: usize = location.split(':').next().unwrap().parse().unwrap();
            (1..=text.split('\n').count()).contains(&number)
        };

        match parse(text) {
            Ok(file) => {
                let mut locations = file.option_sources.values();
                assert!(
                    locations.all(|location| is_valid_line(
                        location.strip_prefix("/a/b.toml:").unwrap()
                    ))
                );
            }
            Err(error) => {
                assert_error_printable(&error);
                let message = error.to_string();
                assert!(is_valid_line(message.strip_prefix("`/a/b.toml`, line ").unwrap()));
            }
        }
    });
}
