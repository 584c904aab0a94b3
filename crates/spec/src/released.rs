//! The wording of release 0.2.0, for the free text in JSON reports.
//!
//! Scripts may match that text, so it stays when a message is reworded for people. Apply this
//! module only to messages, and never to names, labels or stored values.

use serde::{Serialize, Serializer};
use serde_json::{Value, json};

/// Each phrase as the source has it, and as it was released. The rows apply in this order.
const PHRASES: &[(&str, &str)] = &[
    ("cannot create ", "cannot make "),
    // The release already said "create" here, so this row reverses the one above.
    ("cannot make the host shim", "cannot create the host shim"),
    (" no longer exists", " is gone"),
    ("pass --", "give --"),
    ("pass its socket with", "give its socket with"),
    ("pass its database with", "give its database with"),
    (
        "was created in another network namespace",
        "was made in another network namespace",
    ),
    (
        ", to finish an interrupted command",
        ", as an interrupted command had begun",
    ),
    (
        "record removed, it is from before",
        "forgotten, it is from before",
    ),
    ("outbound NAT", "way out, by NAT"),
    ("its outbound access: ", "its way out: "),
    (
        "is internal: it has no outbound access",
        "is internal: it has no way out",
    ),
    (
        "for outbound access, also attach",
        "for a way out, also attach",
    ),
    (" to an external network", " to the outside"),
    (
        "did not create it; connect the container again",
        "did not make it; connect the container anew",
    ),
    ("or create the tunnel again", "or make the tunnel anew"),
    (
        "use the same settings at both ends: ",
        "make one like the other: ",
    ),
    (
        "the return route to their source uses another",
        "the way back to their source is by another",
    ),
    (
        "the return route uses another interface",
        "the way back is another",
    ),
    ("and no route connects them", "and no route leads over"),
    (
        "for example, only the host may use a cloud's metadata service",
        "a cloud's metadata service, for one, is the host's alone",
    ),
    ("and tenants are blocked from", "and tenants are kept from"),
    (
        "which is reachable only at published ports",
        "into which only published ports lead",
    ),
    (
        "the kernel refuses to create one",
        "the kernel refuses to make one",
    ),
    (
        " is created by the first command",
        " is made by the first command",
    ),
    (" override the settings", " go before the settings"),
    ("fix the error that `journalctl", "mend what `journalctl"),
    (
        "existing traffic continues, but no new addresses can be assigned",
        "traffic goes on, and nothing new gets an address",
    ),
    (
        "does not apply changes from other hosts",
        "does not follow the others",
    ),
    (
        "if it is permanently lost, on a manager",
        "if it is gone for good, on a manager",
    ),
    (
        "a network interface may corrupt the checksums in tunnels; on both hosts: ethtool -K INTERFACE",
        "a card may spoil the checksums in tunnels; on both hosts: ethtool -K CARD",
    ),
];

/// A message in its released wording.
pub fn text(plain: &str) -> String {
    let replace = |text: String, (new, old): &(&str, &str)| text.replace(*new, old);
    PHRASES.iter().fold(plain.to_owned(), replace)
}

/// A message, an optional message or a list of messages, in the released wording.
pub fn value<T: Serialize>(plain: &T) -> Value {
    reworded(json!(plain))
}

/// [`value`] for `#[serde(serialize_with)]`.
pub fn serialize<T: Serialize, S: Serializer>(plain: &T, out: S) -> Result<S::Ok, S::Error> {
    value(plain).serialize(out)
}

fn reworded(plain: Value) -> Value {
    match plain {
        Value::String(one) => Value::String(text(&one)),
        Value::Array(all) => Value::Array(all.into_iter().map(reworded).collect()),
        other => other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_row_spoils_another() {
        for (plain, released) in PHRASES {
            assert_eq!(text(plain), *released);
            assert_eq!(text(released), *released);
        }
    }

    #[test]
    fn messages_get_their_released_wording() {
        let plain = "cannot create `eth1`: bridge `br0` no longer exists";
        let released = "cannot make `eth1`: bridge `br0` is gone";
        assert_eq!(value(&Some(plain)), json!(released));
        assert_eq!(
            value(&[plain, "it is down"]),
            json!([released, "it is down"])
        );
        assert_eq!(value(&None::<String>), Value::Null);
    }
}
