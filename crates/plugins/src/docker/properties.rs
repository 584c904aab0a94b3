//! Fuzz test: a Docker network's options either fail with a printable error, or survive a round
//! trip through the stored arguments.

use super::options::DockerNetworkOptions;
use netpipe_fuzz::assert_error_printable;
use netpipe_spec::AttachLinkOptions;
use netpipe_spec::options::DriverOptions;

#[test]
fn options_round_trip_through_stored_args() {
    let samples = [
        "parent=eth0.10|macvlan_mode=vepa|mtu=1400|no-probe=true",
        "com.docker.network.bridge.name=br0|com.docker.network.driver.mtu=1400|trunk=10,20-29",
        "vni=7|remote=192.0.2.2|route=10.1.0.0/16,metric=5|sysctl=net.ipv4.ip_forward=1",
        "ipvlan_mode=l3|ipvlan_flag=bridge|com.docker.network.container_iface_prefix=lan",
    ];
    let parse = |text: &str| {
        let options = text
            .split('|')
            .filter_map(|option| option.split_once('='))
            .map(|(key, value)| (key.into(), value.into()))
            .collect();
        DockerNetworkOptions::parse(options, false)
    };
    assert!(samples.iter().all(|sample| parse(sample).is_ok()));

    let samples = [&samples[..], &["bridge=\x1b[2J|parent=eth0"][..]].concat();
    netpipe_fuzz::fuzz_text(150, &samples, &|text| {
        if let Ok(parsed) = parse(text).inspect_err(assert_error_printable) {
            let reparsed: AttachLinkOptions =
                DriverOptions::from_args(&parsed.args).take_options().unwrap();
            assert_eq!(format!("{reparsed:?}"), format!("{:?}", parsed.options));
        }
    });
}
