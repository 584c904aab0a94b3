//! Splits a received netlink datagram into its messages, and parses their status and error text.

use netlink_packet_core::{NLM_F_ACK_TLVS, NLM_F_CAPPED, NetlinkDeserializable, NetlinkHeader};
use netlink_packet_route::RouteNetlinkMessage;
use nix::errno::Errno;

use super::attribute::{self, AttributeReader};
use super::{
    FLAGS_FIELD, KernelError, KernelResult, NLMSG_DONE, NLMSGHDR_BYTES, SEQUENCE_FIELD, TYPE_FIELD,
};

pub(super) struct RawMessage<'a> {
    pub(super) kind: u16,
    pub(super) flags: u16,
    pub(super) sequence: u32,
    pub(super) body: &'a [u8],
}

impl RawMessage<'_> {
    /// Parses the message with the netlink-packet-route crate. That crate rejects interface names
    /// that are not UTF-8, so a failure is retried with such bytes replaced.
    pub(super) fn parse_rtnetlink(&self) -> KernelResult<RouteNetlinkMessage> {
        let mut header = NetlinkHeader::default();
        header.message_type = self.kind;
        let parse = |body: &[u8]| RouteNetlinkMessage::deserialize(&header, body);
        let parsed = parse(self.body).or_else(|_| {
            parse(&attribute::copy_message_masking_non_ascii_names(self.kind, self.body))
        });
        parsed.map_err(|error| KernelError { errno: libc::EBADMSG, text: Some(error.to_string()) })
    }

    /// Parses the status in an NLMSG_ERROR or NLMSG_DONE message. An NLMSG_ERROR with code 0 is an
    /// acknowledgement.
    pub(super) fn parse_ack_or_error(&self) -> KernelResult<()> {
        let code = self.body.first_chunk().copied().map(i32::from_ne_bytes);
        // The kernel reports a failure as a negative errno.
        match code.ok_or(Errno::EBADMSG)? {
            0.. => Ok(()),
            code => {
                Err(KernelError { errno: code.saturating_neg(), text: self.extended_ack_text() })
            }
        }
    }

    /// Returns the kernel's error text, from the attributes after the errno. In an NLMSG_ERROR, the
    /// echoed request comes before these attributes; with NLM_F_CAPPED, only its header does.
    fn extended_ack_text(&self) -> Option<String> {
        const NLMSGERR_ATTR_MSG: u16 = 1;
        if self.flags & NLM_F_ACK_TLVS == 0 {
            return None;
        }

        let after_errno = self.body.get(4..)?;
        // Work out how much of the echoed request to skip: nothing, its header, or its whole
        // length, which is its first field.
        let echoed_bytes = match self.kind {
            NLMSG_DONE => 0,
            _ if self.flags & NLM_F_CAPPED != 0 => NLMSGHDR_BYTES,
            _ => u32::from_ne_bytes(*after_errno.first_chunk()?) as usize,
        };
        let attributes = AttributeReader(after_errno.get(echoed_bytes.next_multiple_of(4)..)?);
        attributes.find(NLMSGERR_ATTR_MSG).map(attribute::parse_string_lossy)
    }
}

/// Iterates over the netlink messages in one datagram. Stops at a message whose length is invalid.
pub(super) struct RawMessageIter<'a>(pub(super) &'a [u8]);

impl<'a> Iterator for RawMessageIter<'a> {
    type Item = RawMessage<'a>;

    fn next(&mut self) -> Option<RawMessage<'a>> {
        let bytes = self.0;
        let length = u32::from_ne_bytes(*bytes.first_chunk()?) as usize;
        let message = RawMessage {
            body: bytes.get(NLMSGHDR_BYTES..length)?,
            kind: u16::from_ne_bytes(*bytes.get(TYPE_FIELD)?.first_chunk()?),
            flags: u16::from_ne_bytes(*bytes.get(FLAGS_FIELD)?.first_chunk()?),
            sequence: u32::from_ne_bytes(*bytes.get(SEQUENCE_FIELD)?.first_chunk()?),
        };
        self.0 = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
        Some(message)
    }
}

#[cfg(test)]
mod tests {
    use super::{RawMessage, RawMessageIter};
    use crate::netlink::{NLMSG_DONE, NLMSG_ERROR};
    use netlink_packet_core::{NLM_F_ACK_TLVS, NLM_F_CAPPED};

    #[test]
    fn truncated_frames_end_the_datagram() {
        for truncated in [&[][..], &[200, 0, 0, 0, 0, 0], &[3; 16], &[16, 0, 0, 0]] {
            assert!(RawMessageIter(truncated).next().is_none());
        }
    }

    #[test]
    fn extended_ack_text_is_parsed_from_error_and_done_messages() {
        let text_attribute = [8, 0, 1, 0, b'n', b'o', b'!', 0];
        let error_body = [&(-1i32).to_ne_bytes()[..], &[0; 16], &text_attribute].concat();
        let done_body = [&(-1i32).to_ne_bytes()[..], &text_attribute].concat();
        let error_text = |kind, flags, body| {
            let sequence = 1;
            let message = RawMessage { kind, flags, sequence, body };
            message.parse_ack_or_error().unwrap_err().text
        };

        let capped = NLM_F_ACK_TLVS | NLM_F_CAPPED;
        assert_eq!(error_text(NLMSG_ERROR, capped, &error_body), Some("no!".into()));
        assert_eq!(error_text(NLMSG_ERROR, capped, &error_body[..22]), None);
        assert_eq!(error_text(NLMSG_ERROR, 0, &error_body), None);
        assert_eq!(error_text(NLMSG_DONE, NLM_F_ACK_TLVS, &done_body), Some("no!".into()));
    }
}
