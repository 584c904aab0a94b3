//! Extracts the credentials that a client presents with a request to `netpipe kv serve`.

use tonic::metadata::MetadataMap;

/// The credentials from a request's metadata and its connection. The token has not been verified
/// yet.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct RequestCredentials {
    pub token: Option<String>,
    /// The common name of the connection's client certificate, which the TLS handshake verified.
    pub common_name: Option<String>,
}

impl RequestCredentials {
    /// Reads a request's token from the `token` field (gRPC clients), or else from `authorization`
    /// (HTTP clients), as in etcd's `rpctypes/metadatafields.go`.
    ///
    /// `common_name` comes from the client certificate. It is ignored for a request from etcd's
    /// gateway, because the certificate is then the gateway's.
    pub fn new(metadata: &MetadataMap, common_name: Option<&str>) -> Self {
        let via_gateway = metadata.contains_key("grpcgateway-accept");
        let common_name = if via_gateway { None } else { common_name };
        Self { token: read_token(metadata), common_name: common_name.map(str::to_owned) }
    }
}

/// Returns the request's token without any `Bearer` prefix, or `None` if no token was sent. A value
/// that is not ASCII gives an empty token.
fn read_token(metadata: &MetadataMap) -> Option<String> {
    let value = metadata.get("token").or_else(|| metadata.get("authorization"))?;
    let text = value.to_str().unwrap_or_default();
    Some(text.trim_start_matches("Bearer ").to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse_credentials(
        fields: &[(&'static str, &str)],
        name: Option<&str>,
    ) -> (Option<String>, Option<String>) {
        let mut metadata = MetadataMap::new();
        for (field, value) in fields {
            metadata.insert(*field, value.parse().unwrap());
        }
        let credentials = RequestCredentials::new(&metadata, name);
        (credentials.token, credentials.common_name)
    }

    #[test]
    fn the_token_is_read_from_either_header() {
        let token = Some("abc.1".to_owned());
        assert_eq!(parse_credentials(&[("token", "abc.1")], None), (token.clone(), None));
        assert_eq!(parse_credentials(&[("authorization", "abc.1")], None), (token.clone(), None));
        assert_eq!(
            parse_credentials(&[("authorization", "Bearer abc.1")], None),
            (token.clone(), None)
        );

        let both_fields = [("authorization", "other.2"), ("token", "abc.1")];
        assert_eq!(parse_credentials(&both_fields, None), (token, None));
        assert_eq!(parse_credentials(&[], None), (None, None));
    }

    #[test]
    fn the_certificate_is_ignored_for_gateway_requests() {
        let name = Some("alice".to_owned());
        assert_eq!(parse_credentials(&[], Some("alice")), (None, name));
        assert_eq!(
            parse_credentials(&[("grpcgateway-accept", "*/*")], Some("alice")),
            (None, None)
        );
    }
}
