//! `machine_…`: the host's hardware.

use std::collections::BTreeSet;
use std::fs;

use crate::observe::stats::Host;
use crate::sys::boot;
use netpipe_store::prometheus::{Labels, Text};

fn read(path: &str) -> String {
    fs::read_to_string(path)
        .unwrap_or_default()
        .trim()
        .to_owned()
}

/// The socket and the core of each processor that is online.
fn cores() -> BTreeSet<(String, String)> {
    let all = fs::read_dir("/sys/devices/system/cpu").into_iter();
    let all = all.flatten().flatten().filter_map(|processor| {
        let read = |name| fs::read_to_string(processor.path().join("topology").join(name)).ok();
        read("physical_package_id").zip(read("core_id"))
    });
    all.collect()
}

pub(super) fn write(host: &Host, text: &mut Text) {
    let machine = read("/etc/machine-id");
    let firmware = read("/sys/class/dmi/id/product_uuid");
    let own = if firmware.is_empty() {
        &machine
    } else {
        &firmware
    };
    let labels = Labels::of(&[
        ("boot_id", &boot::id().unwrap_or_default()),
        ("machine_id", &machine),
        ("system_uuid", own),
    ]);
    let cores = cores();
    let sockets: BTreeSet<_> = cores.iter().map(|(socket, _)| socket).collect();
    for (name, help, count) in [
        ("machine_cpu_cores", "Logical processors.", host.processors),
        ("machine_cpu_physical_cores", "Physical cores.", cores.len()),
        ("machine_cpu_sockets", "Processor sockets.", sockets.len()),
    ] {
        text.gauge(name, help, &labels, count);
    }
    let memory = host.memory.total_bytes;
    text.gauge("machine_memory_bytes", "Installed memory.", &labels, memory);
    let (name, help) = (
        "machine_scrape_error",
        "Whether the hardware could not be read.",
    );
    text.gauge(name, help, &Labels::default(), u8::from(cores.is_empty()));
    // Dashboards discover their hosts by this metric.
    let versions = Labels::of(&[
        (
            "cadvisorVersion",
            concat!("netpipe ", env!("CARGO_PKG_VERSION")),
        ),
        ("kernelVersion", &read("/proc/sys/kernel/osrelease")),
    ]);
    text.gauge(
        "cadvisor_version_info",
        "Versions, as labels.",
        &versions,
        1,
    );
}
