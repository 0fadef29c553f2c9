//! Authentication for every listener, bind address and token setting.
