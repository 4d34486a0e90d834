// The database for the account and its messages.

import { Database } from "../database.js";

// Version 2 stores the private keys of new accounts as bytes.
export const store = new Database("messages", 2);
