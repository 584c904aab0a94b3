//! The JSON Schema of topology files: a real validator judges examples, exports and mistakes.

use std::fs;

use serde_json::{Value, json};

use crate::checkout::repo_root;
use crate::support::{Host, fixtures};

/// Has every kind of mapping, and the short forms of values.
const SITE: &str = "\
version: 1
name: site
networks:
  shop: {tenant: acme, subnets: [10.1.0.0/24], ipv6: true, out: [internet]}
  lan: {bridge: br0, subnet: 10.0.0.0/24, gateway: 10.0.0.1, default-route: true}
bridges:
  br0: {address: 10.0.0.1/24, mtu: '1400', stp: 'false'}
  br1:
attachments:
  netns:web:
    - {link: 'net:shop', ifname: no, publish: ['8080:80'], aliases: [www, true]}
    - &lan {link: 'net:lan', ifname: eth2, sysctl: {net.ipv4.ip_forward: 1}}
  netns:db: {<<: *lan, shape: {rate: 100mbit}}
";

/// Sections that need more of the kernel, and so are never applied.
const LINKS: &str = "\
version: '1'
bridges: {br0: {vlan-filtering: true, port: [eth1, {name: eth0, take-address: true}]}}
tunnels: {vx: {kind: VXLAN, vni: 7, remote: 192.0.2.2}}
vlans: {eth1: {bridge: br0, tagged: [10, 20-29]}}
attachments: [{target: web, link: 'macvlan:eth2', mode: vepa, address: none}]
";

/// Returns the validator's errors for each file.
fn validate(host: &Host, files: &[String]) -> Vec<Vec<String>> {
    let schema: Value = host.netpipe("completions schema").status(0).json();
    let request = host.directory().join("request.json");
    fs::write(&request, json!({ "schema": schema, "files": files }).to_string()).unwrap();

    let validator = host.command_as(repo_root().join("tests/support/validate_yaml.py"), "");
    let errors = validator.stdin(fs::File::open(request).unwrap()).run().status(0).json();
    serde_json::from_value(errors).unwrap()
}

#[track_caller]
fn assert_valid(host: &Host, files: &[String]) {
    assert!(!files.is_empty());
    for (file, errors) in files.iter().zip(validate(host, files)) {
        assert!(errors.is_empty(), "{file}\n{errors:?}");
    }
}

/// Returns the path and the text of each file that `find` lists with these arguments.
fn read_files(host: &Host, arguments: &str) -> Vec<(String, String)> {
    let found = host.sh(&format!("cd {} && find {arguments}", repo_root().display()));
    let read = |path: &str| (path.into(), fs::read_to_string(repo_root().join(path)).unwrap());
    found.lines().map(read).collect()
}

fn is_topology(text: &str) -> bool {
    text.lines().any(|line| line.trim() == "version: 1")
}

#[test]
fn every_example_is_valid() {
    let host = Host::new();
    let mut files = Vec::new();
    for (path, text) in read_files(&host, "examples tests/released -name '*.yaml'") {
        if !is_topology(&text) {
            continue;
        }
        if path.starts_with("examples/") {
            let first_line = text.lines().next().unwrap();
            let schema = first_line.strip_prefix("# yaml-language-server: $schema=").expect(&path);
            assert!(repo_root().join(&path).with_file_name(schema).is_file(), "{path}");
        }
        files.push(text);
    }
    assert!(files.len() >= 8);

    for (_, page) in read_files(&host, "README.md docs examples -name '*.md'") {
        let blocks = page.split("```yaml").skip(1).map(|rest| rest.split("```").next().unwrap());
        let texts = blocks.map(|block| block.split_once('\n').unwrap().1);
        files.extend(texts.filter(|text| is_topology(text)).map(String::from));
    }

    let help = host.netpipe("apply --help").status(0).out;
    let (_, example) = help.split_once("File:\n").unwrap();
    files.push(example.split("\n\n").next().unwrap().into());
    assert_valid(&host, &files);
}

#[test]
fn a_file_and_its_exports_are_valid() {
    let host = Host::new();
    fixtures::create_lan(&host);
    host.add_container("web");
    host.add_container("db");
    host.command("apply -f -").stdin_text(SITE).run().status(0);

    let export = |line| host.netpipe(line).status(0).stdout_has("100mbit").out;
    assert_valid(&host, &[SITE.into(), LINKS.into(), export("export"), export("export --json")]);
}

#[test]
fn misspelt_keys_and_wrong_values_fail() {
    let mistakes = [
        (SITE, "networks:", "netwroks:", "'netwroks' was unexpected"),
        (SITE, "gateway:", "gatway:", "'gatway' was unexpected"),
        (SITE, "mtu:", "mut:", "'mut' was unexpected"),
        (SITE, "publish:", "publsh:", "'publsh' was unexpected"),
        (SITE, "shape:", "shap:", "'shap' was unexpected"),
        (SITE, "rate:", "rat:", "'rat' was unexpected"),
        (LINKS, "take-address:", "take-adress:", "'take-adress' was unexpected"),
        (LINKS, "vni:", "vin:", "'vin' was unexpected"),
        (LINKS, "tagged:", "taged:", "'taged' was unexpected"),
        (LINKS, "target:", "traget:", "'traget' was unexpected"),
        (SITE, "version: 1", "version: 2", "1 was expected"),
        (SITE, "'1400'", "true", "True is not of type"),
        (SITE, "ipv6: true", "ipv6: yes", "'yes' does not match"),
        (LINKS, "VXLAN", "vxlam", "'vxlam' is not one of"),
        (LINKS, "vepa", "veap", "'veap' is not one of"),
        (LINKS, "kind: VXLAN,", "", "'kind' is a required property"),
    ];
    let files = mistakes.map(|(file, right, wrong, _)| file.replace(right, wrong));

    for ((.., expected), errors) in mistakes.iter().zip(validate(&Host::new(), &files)) {
        assert!(errors.iter().any(|error| error.contains(expected)), "{expected}: {errors:?}");
    }
}

#[test]
fn an_export_names_only_an_installed_schema_of_this_program() {
    let host = Host::new();
    let schema = host.netpipe("completions schema").status(0).out;
    let own_copy = host.directory().join("topology.schema.json");
    fs::write(&own_copy, schema).unwrap();
    host.sh("mount -t tmpfs own /usr/share && mount --mkdir -t tmpfs own /usr/local/share");
    host.netpipe("export").status(0).stdout("version: 1\n");

    for prefix in ["/usr", "/usr/local"] {
        let path = format!("{prefix}/share/netpipe/topology.schema.json");
        host.sh(&format!("install -D {} {path}", own_copy.display()));
        let export = format!("# yaml-language-server: $schema={path}\nversion: 1\n");
        host.netpipe("export").status(0).stdout(&export);
        host.command("plan -f -").stdin_text(&export).run().status(0);
        assert_eq!(host.netpipe("export --json").json(), json!({ "version": "1" }));

        host.sh(&format!("sed -i s/ifname/older/ {path}"));
        host.netpipe("export").status(0).stdout("version: 1\n");
    }
}
