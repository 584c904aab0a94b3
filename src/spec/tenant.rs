//! The names of tenants, and the further names of their containers.

use super::{is_name, name};

name! {
    /// The name of a tenant. It is part of the name of its router's network namespace.
    TenantName,
    |text| is_name(text, 63, "", "._-"),
    "a tenant's name",
    "use 1 to 63 letters, digits, '.', '_' or '-', starting with a letter or digit"
}

name! {
    /// A further DNS name of a container, such as that of its Compose service.
    Alias,
    |text| {
        is_name(text, 253, "_", "._-") && text.split('.').all(|label| (1..=63).contains(&label.len()))
    },
    "a DNS name",
    "use letters, digits, '_' or '-', in parts of 1 to 63 with a '.' between them"
}
