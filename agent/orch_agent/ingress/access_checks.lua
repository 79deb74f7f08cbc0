-- The Lua actions that HAProxy's rules in access_checks.py call, mainly to implement forward auth. That module also
-- defines the constants that this file uses without declaring them.
--
-- A "question" is the subrequest that asks a forward-auth service whether to admit a client's request. HAProxy sends it
-- to itself through the successor socket, and then routes it to a task of that service.
--
-- HAProxy's own HTTP client is unsuitable for that: it retries a request that times out, reads a body of any size, and
-- cannot use the successor socket. A plain socket and a minimal parser are enough, because the other end is HAProxy,
-- which has already validated the response.

local routes, hosts = Map.new(ROUTES_MAP, Map._beg), Map.new(HOSTS_MAP, Map._str)
local access_rules = Map.new(ACCESS_RULES_MAP, Map._beg)
local SOCKET = os.getenv("DIRECTORY") .. "/" .. SUCCESSOR_SOCKET
-- The size limit of a forward-auth response. The reply to the client must fit in one of HAProxy's buffers.
local REPLY_BYTES = 28000
-- The client's request headers that are copied into the subrequest.
local TO_FORWARD_AUTH = {
  "cookie", "authorization", "proxy-authorization", "accept", "accept-language", "user-agent", "origin",
  "x-requested-with",
}
-- The forward-auth service's response headers that are copied to a client that it refuses.
local TO_CLIENT = {
  "location", "set-cookie", "www-authenticate", "proxy-authenticate", "retry-after", "content-type",
  "content-security-policy", "x-frame-options",
}

local function wildcard_of(host) return (host:gsub("^[^.]+", "*")) end
local function routed_name(host) return hosts:lookup(host) and host or wildcard_of(host) end
local function find_route(host, path) return routes:lookup(routed_name(host) .. path .. "/") end

-- Looks up the request's route again. The result differs from txn.route if the route has changed in the meantime.
local function present_route(txn)
  return find_route(txn:get_var("txn.host"), txn:get_var("txn.path") or "")
end

local function owner_of(route) return route:match(FIELD.owner) end
local function rules_id_of(route) return route:match(FIELD.rules_id) end
local function is_localhost(host) return ("." .. host):find("%.localhost$") end

-- Extracts the forward-auth settings from the main entry of a host's access rules. Returns the host and the path (with
-- its query) of the forward-auth address, the owner that its service must have, and the path of that service's route.
local function forward_auth_of(parts)
  local host, path, owner, route_path = parts:match("^[^:]*:[^:]*:([^:/]*)([^:]*):([^:]*):([^:]*)")
  return host, path == "" and "/" or path, owner, route_path
end

-- Returns whether a route is only a fallback that matches the forward-auth address, such as a route with a shorter path
-- or a catch-all. It must not be asked: many applications answer any path with 200, which would admit everybody.
local function is_fallback(host, route_path, route)
  -- Without a final slash, the lookup matches only a route whose path is shorter than route_path.
  if route == routes:lookup(routed_name(host) .. route_path) then return true end
  if route ~= find_route(host, "") then return false end
  local wildcard = routes:lookup(wildcard_of(host) .. "/")
  if wildcard and wildcard:match(FIELD.service_id) == route:match(FIELD.service_id) then return true end
  if not rules_id_of(route) then return false end
  local parts = access_rules:lookup(rules_id_of(route) .. "/parts")
  return not parts or forward_auth_of(parts) ~= ""
end

-- Returns whether the subrequest for a request to asking_host may be sent to a route. A subrequest bypasses the access
-- rules, so that it cannot cause another subrequest. It must therefore not reach anything that another owner protects.
local function may_ask(asking_host, asking_route, host, path, route)
  if owner_of(asking_route) == owner_of(route) then return true end
  if is_localhost(host) and not is_localhost(asking_host) then return false end
  return not rules_id_of(route) or access_rules:lookup(rules_id_of(route) .. "/public" .. path .. "/")
end

-- Routes a subrequest, provided that it is addressed to the forward-auth service of the request that its X-Forwarded
-- headers describe. Otherwise txn.is_question stays unset, and the next rule denies the subrequest.
core.register_action("route_question", {"http-req"}, function(txn)
  local asking_host = txn.sf:req_fhdr("x-forwarded-host")
  local asking_route = find_route(asking_host, txn.sf:req_fhdr("x-forwarded-uri"):match("^[^?]*"))
  local rules_id = asking_route and rules_id_of(asking_route)
  local parts = rules_id and access_rules:lookup(rules_id .. "/parts")
  if not parts then return end
  local host, path, owner, route_path = forward_auth_of(parts)
  if host ~= txn.sf:req_fhdr("host") or path ~= txn.sf:pathq() then return end
  path = txn.sf:path() -- without the query
  local route = find_route(host, path)
  if not route or owner_of(route) ~= owner or is_fallback(host, route_path, route) then return end
  if route:match(FIELD.redirect) or not may_ask(asking_host, asking_route, host, path, route) then return end
  txn:set_var("txn.route", route)
  txn:set_var("txn.host", host)
  txn:set_var("txn.path", path)
  txn:set_var("txn.proto", "https")
  txn:set_var("txn.is_question", true)
end)

-- Returns the text of the forward-auth subrequest for a client's request.
local function question(txn)
  local host, path = forward_auth_of(txn:get_var("txn.parts"))
  local lines = {
    "PROXY UNKNOWN",
    "GET " .. path .. " HTTP/1.0", -- with HTTP/1.0, the connection closes after the response
    "host: " .. host,
    "x-forwarded-proto: https",
    "x-forwarded-host: " .. txn:get_var("txn.host"),
    "x-forwarded-method: " .. txn.sf:method(),
    "x-forwarded-uri: " .. txn.sf:pathq(),
    "x-forwarded-for: " .. txn:get_var("txn.client"),
    "x-real-ip: " .. txn:get_var("txn.client"),
  }
  local given = txn.http:req_get_headers()
  if txn:get_var("txn.has_password") then given.authorization = nil end
  for _, name in ipairs(TO_FORWARD_AUTH) do
    if given[name] then
      table.insert(lines, name .. ": " .. table.concat(given[name], name == "cookie" and "; " or ", ", 0))
    end
  end
  assert(not table.concat(lines):find("[\r\n]"), "a request has a line break in a field")
  return table.concat(lines, "\r\n") .. "\r\n\r\n"
end

-- Sends a subrequest, and returns the raw response. The response is cut off if it is too long or too slow.
local function exchange(request)
  local socket, text, deadline = core.tcp(), "", core.now().sec + QUESTION_S
  socket:settimeout(QUESTION_S)
  if socket:connect(SOCKET) and socket:send(request) then
    repeat
      local part = socket:receive(1024) or ""
      text = text .. part
    until part == "" or #text > REPLY_BYTES or core.now().sec > deadline
  end
  socket:close()
  return text
end

-- Decodes a body with chunked transfer encoding. Returns nil if the body is incomplete.
local function join_chunks(body)
  local chunks, position = {}, 1
  repeat
    local digits, start = body:match("^(%x+)\r\n()", position)
    local size = digits and tonumber(digits, 16)
    if not size or size < 0 or size > #body then return nil end
    table.insert(chunks, body:sub(start, start + size - 1))
    position = start + size + 2
  until size == 0
  return table.concat(chunks)
end

-- Parses a raw HTTP response into its status, a list of values for each header, and its body. The status is 0 unless
-- all headers have arrived. A body that is too long, incomplete or compressed is replaced with a short text.
local function parse(text)
  local status, head, body = text:match("^HTTP/%S+ (%d+)(.-)\r\n\r\n(.*)")
  if not status then return 0 end
  local headers = {}
  for name, value in head:gmatch("\r\n([^:]+): ?([^\r]*)") do
    headers[name] = headers[name] or {}
    table.insert(headers[name], value)
  end
  if headers["transfer-encoding"] then body = join_chunks(body) end
  if #text > REPLY_BYTES or not body or headers["content-encoding"] then
    headers["content-type"], body = {"text/plain"}, "sign in to use this site\n"
  end
  return tonumber(status), headers, body
end

local function is_identity(name)
  for _, prefix in ipairs(IDENTITY_PREFIXES) do
    if name:sub(1, #prefix) == prefix then return true end
  end
end

-- Admits a request. Adds the identity headers of the forward-auth response, and saves its cookies for the client.
local function admit(txn, headers)
  for name, values in pairs(headers) do
    if is_identity(name) then
      txn.http:req_add_header(name, table.concat(values, ","))
      -- Deny if the header was not added. A client could fill the buffer to suppress a header that limits its rights.
      if txn.f:req_fhdr_cnt(name) ~= 1 then return end
    end
  end
  for number, cookie in ipairs(headers["set-cookie"] or {}) do txn:set_var("txn.auth_cookie" .. number, cookie) end
  txn:set_var("txn.admitted", true)
end

-- Answers the client with the forward-auth service's refusal, such as a redirect to its sign-in page.
local function refuse(txn, status, headers, body)
  local reply = txn:reply{status = status, body = body, headers = {["cache-control"] = {"no-store"}}}
  for _, name in ipairs(TO_CLIENT) do
    for _, value in ipairs(headers[name] or {}) do reply:add_header(name, value) end
  end
  txn:done(reply)
end

-- Asks the forward-auth service about a request. A 2xx response admits the request, and a 3xx or 4xx response is sent
-- to the client. After any other outcome, txn.admitted stays unset, and the next rule answers with 503.
core.register_action("forward_auth", {"http-req"}, function(txn)
  local status, headers, body = parse(exchange(question(txn)))
  if present_route(txn) ~= txn:get_var("txn.route") or txn.sf:stopping() ~= "0" then
    -- The access rules or the backend may have changed during the subrequest. Without a route, the request is forwarded
    -- to the successor socket, where all checks start again.
    txn:unset_var("txn.route")
    txn:set_var("txn.admitted", true)
  elseif status >= 200 and status < 300 then
    admit(txn, headers)
  elseif status >= 300 and status < 500 then
    refuse(txn, status, headers, body)
  end
end)

-- Sets txn.has_new_rules if the request's host has got different access rules while the request was queued.
core.register_action("compare_access_rules", {"http-req"}, function(txn)
  local route = present_route(txn)
  local rules_id = route and rules_id_of(route)
  if rules_id and rules_id ~= rules_id_of(txn:get_var("txn.route")) then txn:set_var("txn.has_new_rules", true) end
  txn:set_var("txn.is_compared", true)
end)
