//! Fuzz test: a container's labels either parse as `attach` requests, or fail with a printable
//! error.

use super::{ATTACH_LABEL, OciHookLabels, parse_label_as_attach_args};
use netpipe_fuzz::assert_error_printable;

#[test]
fn labels_parse_or_give_printable_error() {
    let samples = [
        "netpipe.attach=br0 10.0.0.5/24,fd00::5/64 -i eth1 --route '10.1.0.0/16,metric=5'\n# a\n\
         net:lan auto --mac \"U:web\" --metric=5|netpipe.optional=true",
        "netpipe.address=10.0.0.5/24, fd00::5/64|netpipe.service=shop:80,db:5432|netpipe.dns=false",
        "netpipe.publish=8080:80, 127.0.0.1:53-54:63-64/udp,[fd00::1]:1:1",
        "netpipe.attach=br0 auto --\x07",
    ];

    netpipe_fuzz::fuzz_text(200, &samples, &|text| {
        let label_map = text.split('|').filter_map(|label| label.split_once('='));
        let label_map = label_map.map(|(key, value)| (key.into(), value.into())).collect();
        let Ok(labels) = OciHookLabels::parse(&label_map).inspect_err(assert_error_printable)
        else {
            return;
        };

        assert!(labels.lines.len() <= super::MAX_ATTACH_LINES);
        for (number, line) in labels.lines {
            assert_eq!(label_map[ATTACH_LABEL].lines().nth(number - 1).unwrap().trim(), line);
            if let Ok(args) = parse_label_as_attach_args(line).inspect_err(assert_error_printable) {
                // Quoting every argument must not change the result.
                let words = shlex::split(line).unwrap();
                let quoted = words.iter().map(|word| word.replace('\'', "'\\''"));
                let quoted: Vec<_> = quoted.map(|word| format!("'{word}'")).collect();
                let reparsed = parse_label_as_attach_args(&quoted.join(" ")).unwrap();
                assert_eq!(format!("{reparsed:?}"), format!("{args:?}"));
            }
        }
    });
}
