//! What people are shown of the traffic: the dataplane's numbers in the API's words ([`view`]), the flows of a node or of the
//! whole cluster ([`flows`]), the packets of a task ([`capture`]), and what is wrong between nodes ([`checkup`]).
//!
//! Nothing here changes anything, and nothing knows HTTP. Whatever is told is bounded, and what is left out is said.

pub mod capture;
pub mod checkup;
pub mod flows;
pub mod nodes;
pub mod view;
