//! Protobuf conversions for job notifications: a job's settings, the destinations that receive notifications, and the related API
//! calls and Raft commands.

use super::wire::{Malformed, Wire};
use crate::api::{SecretValue, notify::DestinationView};
use crate::rpc::proto;
use drigs_core::model::{
    DeliveryResults, DeliveryStatus, DestinationSettings, EncryptedUrl, Notify, NotifyChange,
    NotifyEvent, WebhookFormat,
};

enumeration!(NotifyEvent { Start, End, Fail, TimeLimit });
message!(Notify <=> Notify in "notify." { on, to, optional });

enumeration!(WebhookFormat { Discord, GoogleChat, Teams });
message!(DestinationSettings <=> DestinationSettings {
    all_users, users, alerts, from, domains, admins, format,
});
message!(DeliveryStatus <=> DeliveryStatus {
    backlog, delivered, dropped, last_error,
    last_delivered_at: last_delivered_at_ms,
    last_error_at: last_error_at_ms,
});
message!(DestinationView <=> DestinationView {
    name, server, settings, status,
    updated_at: updated_at_ms,
});
wrapper!(Vec<DestinationView> => DestinationList.destinations);
message!((String, DestinationSettings, SecretValue) <=> SetDestinationRequest { name, settings, url });
wrapper!(String => DeleteDestinationRequest.name);
message!((String, Option<String>) <=> TestDestinationRequest { name, to });

message!(EncryptedUrl <=> EncryptedUrl { server, key_id, ciphertext });
message!(DeliveryResults <=> DeliveryResults { delivered, dropped, error });
wrapper!(NotifyChange => NotifyChange.kind);
oneof!(NotifyChange <=> notify_change::Kind {
    Put { name, settings, url },
    Delete { name },
    Acknowledge { name, results },
    WarnTimeLimit { job },
});
