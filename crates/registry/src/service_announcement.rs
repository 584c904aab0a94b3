//! The keys and values under which services are announced, in the format that etcd's Go client
//! reads (naming/endpoints). These keys are outside netpipe's key prefix.

use netpipe_store::LeaseId;

pub const SERVICES_KEY_PREFIX: &str = "services/";

pub fn etcd_naming_endpoint_key(service: &str, address: &str, lease: LeaseId) -> Vec<u8> {
    format!("{SERVICES_KEY_PREFIX}{service}/{address}/{lease:016x}").into()
}

/// Returns the value that announces `address`. `"Op": 0` is the Go client's operation `Add`.
pub fn etcd_naming_endpoint_json(address: &str) -> Vec<u8> {
    let value = serde_json::json!({"Op": 0, "Addr": address, "Metadata": null});
    value.to_string().into()
}
