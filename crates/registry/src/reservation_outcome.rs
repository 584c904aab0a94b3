//! The outcome of reserving addresses, for callers that retry with another address.

use crate::AddressConflict;
use netpipe_base::Result;

#[must_use]
pub enum ReservationOutcome<T> {
    Reserved(T),
    /// An address is already in use, so nothing has changed. The caller may retry with another
    /// address.
    AddressInUse(Box<AddressConflict>),
}

impl<T> ReservationOutcome<T> {
    pub fn map<U>(self, convert: impl FnOnce(T) -> U) -> ReservationOutcome<U> {
        match self {
            Self::Reserved(value) => ReservationOutcome::Reserved(convert(value)),
            Self::AddressInUse(conflict) => ReservationOutcome::AddressInUse(conflict),
        }
    }

    /// Turns an address conflict into an error, for callers that do not retry.
    pub fn into_result(self) -> Result<T> {
        match self {
            Self::Reserved(value) => Ok(value),
            Self::AddressInUse(conflict) => Err((*conflict).into()),
        }
    }
}
