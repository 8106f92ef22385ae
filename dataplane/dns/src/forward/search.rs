//! Relates a short name to its expansions with the node's search domains, so that network policy can match either.

use std::iter;

use hickory_proto::op::Message;
use hickory_proto::rr::{Name, RData};

use crate::index::Upstreams;

impl Upstreams {
    /// Limits a query for the denied `name` to the search domains that expand it to an allowed name. Returns `None` if
    /// there is no such domain.
    pub(crate) fn restricted(self, name: &Name, allows: impl Fn(&Name) -> bool) -> Option<Self> {
        let is_allowed = |domain: &&Name| {
            name.clone()
                .append_domain(domain)
                .is_ok_and(|longer| allows(&longer))
        };
        let search: Vec<Name> = self.search.iter().filter(is_allowed).cloned().collect();
        if search.is_empty() {
            return None;
        }
        // The cache key does not identify a subset of the search domains.
        let shared = self.shared && search.len() == self.search.len();
        Some(Self {
            servers: self.servers,
            shared,
            query_bare_name: false,
            search: search.into(),
        })
    }

    /// Returns `name`, followed by its expansion if `answer` was found through a search domain.
    pub(crate) fn answered_names(&self, name: &Name, answer: &Message) -> Vec<Name> {
        let first = answer.answers.first().map(|record| &record.data);
        let expansion = self
            .search
            .iter()
            .filter_map(|domain| name.clone().append_domain(domain).ok())
            .find(|longer| matches!(first, Some(RData::CNAME(alias)) if alias.0 == *longer));
        iter::once(name.clone()).chain(expansion).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use hickory_proto::op::ResponseCode;
    use hickory_proto::rr::Record;
    use hickory_proto::rr::rdata::CNAME;

    use super::*;
    use crate::message::empty_answer;

    #[test]
    fn short_name_resolves_only_through_allowed_search_domain() {
        let name = |text: &str| Name::from_ascii(text).unwrap();
        let (short, full, search) = (name("db."), name("db.corp."), [name("lan."), name("corp.")]);
        let all = Upstreams {
            servers: Arc::default(),
            shared: true,
            query_bare_name: true,
            search: search.into(),
        };
        assert_eq!(all.clone().restricted(&short, |_| false), None);
        let allowed = all.restricted(&short, |longer| *longer == full).unwrap();
        assert!(!allowed.query_bare_name && !allowed.shared);
        assert_eq!(allowed.search.to_vec(), [name("corp.")]);

        let mut answer = empty_answer(ResponseCode::NoError);
        answer
            .answers
            .push(Record::from_rdata(short.clone(), 60, RData::CNAME(CNAME(full))));
        assert_eq!(
            allowed.answered_names(&short, &answer),
            [name("db."), name("db.corp.")]
        );
        assert_eq!(allowed.answered_names(&name("web."), &answer), [name("web.")]);
    }
}
