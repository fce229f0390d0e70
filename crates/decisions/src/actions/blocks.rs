//! Validates the blocks that an operator sets and clears, and turns them into overrides.

use ipnet::IpNet;
use phalanx_admin::{BlockOrder, Done, Refusal};
use phalanx_config::{ServiceSpec, first, parse_source, services_named};
use phalanx_control::overrides::{
    MAX_BLOCKS, OverrideRequest, OverrideSubject, OverrideValue, Overrides, operator,
};
use phalanx_forwarder::Block;

use super::name_lookup;
use super::{ActionContext, FORCE_HINT, refuse_if, validated_duration};

/// The shortest prefixes that need no `force`. No single network is allocated a shorter one.
const SHORTEST_IPV4: u8 = 8;
const SHORTEST_IPV6: u8 = 16;

impl ActionContext<'_> {
    /// Validates `phalanx block`, and returns the override to set and the reply for the operator. Refuses a block that
    /// exceeds the limit, or that looks like a mistake and is not forced.
    pub fn prepare_block(&self, order: &BlockOrder) -> Result<(Vec<OverrideRequest>, Done), Refusal> {
        self.for_each_site(order, Self::block_in_service)
    }

    /// Validates `phalanx unblock`, and returns the overrides that clear the block and the reply for the operator. The
    /// reply warns of other blocks and `denied_sources` that still cover the clients.
    pub fn prepare_unblock(&self, order: &BlockOrder) -> Result<(Vec<OverrideRequest>, Done), Refusal> {
        self.for_each_site(order, Self::unblock_in_service)
    }

    /// Prepares an order for each service that its name stands for.
    fn for_each_site(
        &self,
        order: &BlockOrder,
        prepare: impl Fn(&Self, &BlockOrder) -> Result<(Vec<OverrideRequest>, Done), Refusal>,
    ) -> Result<(Vec<OverrideRequest>, Done), Refusal> {
        let services =
            order.service.as_ref().map(|name| services_named(self.services, name)).unwrap_or_default();
        let prepare_in = |service: &ServiceSpec| {
            prepare(self, &BlockOrder { service: Some(service.name.clone()), ..order.clone() })
        };
        let [first, others @ ..] = &services[..] else { return prepare(self, order) };
        let (mut requests, mut done) = prepare_in(first)?;
        for service in others {
            let (more, result) = prepare_in(service)?;
            requests.extend(more);
            done.done = format!("{}; {}", done.done, result.done);
            done.warnings.extend(result.warnings);
        }
        Ok((requests, done))
    }

    /// Validates a block for the one service that `order` names, or else for all.
    fn block_in_service(&self, order: &BlockOrder) -> Result<(Vec<OverrideRequest>, Done), Refusal> {
        let prefix = prefix(order)?;
        let lasts = validated_duration(order.for_ms, "for_ms")?;
        let service = self.service_of(order)?;
        if let Some(service) = service.filter(|service| service.address.is_ipv4() != prefix.addr().is_ipv4())
        {
            let message = format!(
                "{prefix} is not in the address family of service {}, so no client can match it",
                service.name
            );
            return Err(Refusal::Invalid("prefix", message));
        }
        let now = self.now;
        let overrides = self.exchange.overrides();
        let block = Block { service: service.map(ServiceSpec::key), prefix };
        let subject = OverrideSubject::Block(block);
        if overrides.get(now, &subject).is_none() && overrides.blocks(now).count() >= MAX_BLOCKS {
            return Err(Refusal::Conflict(format!(
                "{MAX_BLOCKS} prefixes are blocked already, so nothing was changed; unblock some, or move them to denied_sources"
            )));
        }
        if !order.force
            && let Some(mistake) = self.mistake(block)
        {
            return Err(Refusal::forcible(format!("{prefix} {mistake}, so nothing was changed"), FORCE_HINT));
        }
        let until = match lasts {
            Some(time) => format!("for {}", humantime::format_duration(time)),
            None => format!("until `phalanx unblock {}`", name_lookup::arguments(overrides, &subject)),
        };
        let done = format!("blocked {} {until}; its open connections stop too", overrides.describe(&subject));
        let request = OverrideRequest {
            subject,
            value: OverrideValue::Block,
            author: operator(&order.author),
            lasts,
            deadline: None,
        };
        Ok((vec![request], Done { done, ..Done::default() }))
    }

    fn service_of(&self, order: &BlockOrder) -> Result<Option<&ServiceSpec>, Refusal> {
        let Some(name) = &order.service else { return Ok(None) };
        Ok(name_lookup::service(self.services, name)?.first().copied())
    }

    /// Validates an unblock for the one service that `order` names, or else for all.
    fn unblock_in_service(&self, order: &BlockOrder) -> Result<(Vec<OverrideRequest>, Done), Refusal> {
        refuse_if(
            order.for_ms.is_some(),
            "for_ms",
            "unblock only clears a block and does not take this field; omit it",
        )?;
        let prefix = prefix(order)?;
        let overrides = self.exchange.overrides();
        // Blocks are matched by the name stored with them, because their service may have been removed, or have passed
        // its name on to another one.
        let is_named = |block: &Block| {
            block.prefix == prefix
                && block.service.map(|key| overrides.service_name(key)) == order.service.as_deref()
        };
        let (mut named, others): (Vec<Block>, Vec<Block>) =
            overrides.blocks(self.now).map(|(block, _)| block).partition(is_named);
        let was_blocked = !named.is_empty();
        if !was_blocked {
            // A member that is cut off may have the block.
            named.push(Block { service: self.service_of(order)?.map(ServiceSpec::key), prefix });
        }
        let name = overrides.describe(&OverrideSubject::Block(named[0]));

        // Other blocks and `denied_sources` may still cover these clients, which the operator must learn.
        let overlap = warn_of_overlap(overrides, named[0], others);
        if !was_blocked && let Some(overlap) = &overlap {
            return Err(Refusal::Conflict(format!(
                "{name} has no block of its own, so nothing was changed; {overlap}"
            )));
        }
        let denials = self.services_of(named[0]).filter_map(|service| {
            let denied = service.denied_sources.iter().find(|denied| overlap_each_other(denied, &prefix))?;
            Some(format!("service {} has {denied} in denied_sources, which still applies", service.name))
        });
        let warnings = first(overlap.into_iter().chain(denials).collect::<Vec<_>>().into_iter());
        let done = if was_blocked { format!("unblocked {name}") } else { format!("{name} was not blocked") };
        let request = |block| OverrideRequest {
            subject: OverrideSubject::Block(block),
            value: OverrideValue::File,
            author: operator(&order.author),
            lasts: None,
            deadline: None,
        };
        Ok((named.into_iter().map(request).collect(), Done { done, warnings, ..Done::default() }))
    }

    /// Iterates over the services that a block applies to.
    fn services_of(&self, block: Block) -> impl Iterator<Item = &ServiceSpec> {
        self.services.iter().filter(move |service| block.service.is_none_or(|key| key == service.key()))
    }

    /// Returns why a block is probably a mistake, as the rest of a sentence that begins with its prefix.
    fn mistake(&self, block: Block) -> Option<String> {
        let prefix = block.prefix;
        let shortest = if prefix.addr().is_ipv4() { SHORTEST_IPV4 } else { SHORTEST_IPV6 };
        if prefix.prefix_len() < shortest {
            return Some(format!("is shorter than /{shortest} and covers many networks"));
        }
        if let Some(member) = self.cluster.members.iter().find(|member| prefix.contains(&member.address.ip()))
        {
            return Some(format!("covers {}, and so the cluster's own network", self.name_of(member.id)));
        }
        self.services_of(block).find_map(|ServiceSpec { name, address, allowed_sources, .. }| {
            if prefix.contains(address) {
                return Some(format!(
                    "covers VIP {address} of service {name}, but a block is for the addresses of clients"
                ));
            }
            (!allowed_sources.is_empty() && allowed_sources.iter().all(|allowed| prefix.contains(allowed)))
                .then(|| format!("covers all allowed sources of service {name}"))
        })
    }
}

fn prefix(order: &BlockOrder) -> Result<IpNet, Refusal> {
    parse_source(&order.prefix).map_err(|message| Refusal::Invalid("prefix", message))
}

/// Tells how to clear those of the `others` that cover some of the clients of `block`, in one of its services.
fn warn_of_overlap(overrides: &Overrides, block: Block, others: Vec<Block>) -> Option<String> {
    let mut commands = Vec::new();
    for other in others {
        let shares_service =
            block.service.is_none() || other.service.is_none() || other.service == block.service;
        if shares_service && overlap_each_other(&other.prefix, &block.prefix) {
            commands.push(format!(
                "`phalanx unblock {}`",
                name_lookup::arguments(overrides, &OverrideSubject::Block(other))
            ));
        }
    }
    if commands.is_empty() {
        return None;
    }
    Some(format!("other blocks overlap {}; clear them with {}", block.prefix, name_lookup::list(&commands)))
}

fn overlap_each_other(one: &IpNet, other: &IpNet) -> bool {
    one.contains(other) || other.contains(one)
}
