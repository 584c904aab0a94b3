//! Reads old forms as they are. Readers and the local copy run no steps, and only Open vSwitch can
//! tell a tunnel's name from a bridge's.

use crate::bridge::BridgeRecord;
use crate::record::AttachmentRecord;
use crate::tunnel::TunnelRecord;
use crate::{Registry, keys};
use netpipe_base::Result;
use netpipe_spec::{IfName, TopologyName};

/// The serde format of a network's `sharing`. Up to 0.5.0, the flag `compose` stood for `inherited`.
pub(crate) mod network_sharing_serde {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use crate::sharing::SharedObjectOwnership;

    #[derive(Default, Serialize, Deserialize)]
    #[serde(default)]
    struct StoredSharing {
        #[serde(skip_serializing)]
        compose: bool,
        #[serde(skip_serializing_if = "SharedObjectOwnership::is_empty")]
        sharing: SharedObjectOwnership,
    }

    pub fn serialize<S: Serializer>(
        sharing: &SharedObjectOwnership,
        out: S,
    ) -> Result<S::Ok, S::Error> {
        let stored = StoredSharing { compose: false, sharing: sharing.clone() };
        stored.serialize(out)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(
        input: D,
    ) -> Result<SharedObjectOwnership, D::Error> {
        let mut stored = StoredSharing::deserialize(input)?;
        stored.sharing.inherited |= stored.compose;
        Ok(stored.sharing)
    }
}

/// Up to 0.4.0, an attachment had only its Compose service. The project is in the name that Compose
/// gives a container: `PROJECT-SERVICE-NUMBER`, or the same with underscores.
pub(crate) fn infer_compose_project_and_service(record: &AttachmentRecord) -> Option<(&str, &str)> {
    let (project_and_service, number) = record.target_dns_name()?.rsplit_once(['-', '_'])?;
    let service = record.compose_service()?;
    let project = project_and_service.strip_suffix(service)?.strip_suffix(['-', '_'])?;
    number.parse::<u32>().is_ok().then_some((project, service))
}

/// Up to 0.4.0, an Open vSwitch tunnel had no record, and its topology was in a bridge record with
/// the tunnel's name.
impl Registry<'_> {
    pub fn find_topology_of_unrecorded_tunnel(
        &self,
        name: &IfName,
    ) -> Result<Option<TopologyName>> {
        let note = self.get_record::<BridgeRecord>(&keys::bridge_key(self.host, name))?;
        Ok(note.and_then(|note| note.topology))
    }

    pub fn create_record_for_legacy_ovs_tunnel(&self, record: &TunnelRecord) -> Result<()> {
        self.insert_record(record)?;
        match self.get_record::<BridgeRecord>(&keys::bridge_key(self.host, &record.name))? {
            Some(note) => self.delete_record(&note),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use crate::record::{NetworkRecord, decode, encode};

    #[test]
    fn the_compose_flag_of_a_network_becomes_inherited() {
        let fields =
            r#""version":1,"bridge":"br0","subnets":[],"gateways":[],"ranges":[],"exclude":[]"#;
        let stored = format!(r#"{{{fields},"compose":true}}"#);

        let record: NetworkRecord = decode(b"/netpipe/v1/networks/lan", stored.as_bytes()).unwrap();

        assert_eq!(
            String::from_utf8(encode(&record).unwrap()).unwrap(),
            format!(r#"{{{fields},"sharing":{{"inherited":true}}}}"#)
        );
    }
}
