-- Slurm's burst buffer hooks for Burstbay. See docs/admin/slurm.md.
--
-- The hooks keep no state and can be repeated, so a restart of the controller loses nothing.
-- Slurm passes them a uid and the job's record since 23.02, and polls since 24.05.

local SCRIPTS = "@PREFIX@/share/burstbay/slurm"
local ATTEMPTS = 5
local STATUS_BUSY = "75"
local DIRECTIVE = "#BB_LUA"
local MESSAGES_MAX = 20
local NAME_BYTES_MAX = 4096
local KEYWORDS = {
    IN = true, CACHE_TREE = true, WRITE_BACK_TREE = true, KEEP = true,
    SYNC = true, PURGE = true, RETAIN = true, DISCARD = true,
}
local KEEP_SECONDS_MAX = 365 * 86400
local UNIT_SECONDS = {
    w = 604800, wk = 604800, week = 604800, d = 86400, day = 86400, h = 3600, hr = 3600, hour = 3600,
    m = 60, min = 60, minute = 60, s = 1, sec = 1, second = 1,
}
local SCRATCH_BYTES_MIN = 65536
local UNIT_BASES = { [""] = 1024, i = 1024, ib = 1024, b = 1000 }
local PLAIN_UNITS = { [""] = 1, b = 1, byte = 1, bytes = 1 }
local EXCLUSIONS = { BUT = true, KEEP = true, EXCEPT = true, NOT = true }
local REMARKS = {
    ";", "#%D", "[#:,]$", "^[([<!]", "^/[/*]", "^%-%-", "^\226\128[\147\148]", "^[-=>|&%%]+$",
}

-- The checks of the directives agree with interfaces/cli/src/ime/stage/policy.rs, which later applies them.
-- They cannot call it, because slurmctld holds its locks during a submission. Slurm shows no
-- message about a job that it accepts, so the commands' warnings are mistakes here.

local function shown(text)
    return (text:gsub("%c", "?"))
end

-- Returns the mistake in text outside quotes, if there is one.
local function check_unquoted(text)
    if text:find("\226\128[\152-\159]") then
        return "typographic quotes do not quote; use \" or '"
    elseif text:find("\194\160") then
        return "a no-break space does not separate; use a space, or quotes"
    elseif text:find("%c") then
        return "a control character is outside quotes"
    end
end

-- Returns the words of a line up to its comment, or nil and the mistake.
local function split(line)
    local words, at = {}, line:find("[^ \t]")
    while at and line:sub(at, at) ~= "#" do
        local pieces, bare = {}, {}
        while line:find("^[^ \t]", at) do
            local quote = line:match("^[\"']", at)
            local piece
            if quote then
                local last = line:find(quote, at + 1, true)
                if not last then
                    return nil, "the quote " .. quote .. " is not closed"
                end
                piece, at = line:sub(at + 1, last - 1), last + 1
                bare[#bare + 1] = quote == '"' and piece:find("[$`]") and "$" or "_"
            else
                piece, at = line:match("^([^ \t\"']+)()", at)
                local mistake = check_unquoted(piece)
                if mistake then
                    return nil, mistake
                end
                bare[#bare + 1] = piece
            end
            pieces[#pieces + 1] = piece
        end
        words[#words + 1] = { text = table.concat(pieces), bare = table.concat(bare) }
        at = line:find("[^ \t]", at)
    end
    return words
end

local function starts_remark(bare, is_first)
    for _, pattern in ipairs(REMARKS) do
        if bare:find(pattern) then
            return true
        end
    end
    return not is_first and EXCLUSIONS[bare:upper()]
end

-- True if at most one byte is wrong, missing, extra, or swapped with the next.
local function is_near(word, known)
    local at = 1
    while at <= #known and word:byte(at) == known:byte(at) do
        at = at + 1
    end
    local a, b = word:sub(at), known:sub(at)
    return a:sub(2) == b:sub(2) or a == b:sub(2) or a:sub(2) == b or a == b:sub(1, 2):reverse() .. b:sub(3)
end

local function misspelt_keyword(word)
    for keyword in pairs(KEYWORDS) do
        if keyword ~= "IN" and keyword ~= "KEEP" and is_near(word, keyword) then
            return keyword
        end
    end
end

local function check_name(keyword, word, is_first, is_last)
    local name, label = word.text, word.bare:match("^[^:]*")
    local ignores_case = keyword == "DISCARD" and label:upper() ~= "KEEP"
    if #name > NAME_BYTES_MAX then
        return "a name has more than " .. NAME_BYTES_MAX .. " bytes"
    elseif KEYWORDS[ignores_case and label:upper() or label] and not is_last then
        return "the keyword " .. shown(name) .. " must start a line; quote it if it is a name"
    elseif keyword == "DISCARD" and not is_last and misspelt_keyword(label) then
        return "'" .. shown(name) .. "' resembles the keyword " .. misspelt_keyword(label)
            .. ", which must start a line; quote it if it is a name"
    elseif keyword == "DISCARD" and not is_last and starts_remark(word.bare, is_first) then
        return "'" .. shown(name) .. "' seems to start a remark, whose words DISCARD would remove; "
            .. "put ' #' before a comment, or quote the name"
    elseif name == "" then
        return "a name is empty"
    elseif name:gsub("%%[Aadjux%%]", ""):find("%", 1, true) then
        return "% must be followed by A, a, d, j, u, x or %"
    elseif keyword == "DISCARD" and ("/" .. name):find("/%.%.?/*$") then
        return "cannot discard '.' or '..'; name the directory instead"
    elseif word.bare:find("[$`*?[{]") or word.bare:find("^~") then
        return "wildcards, variables and ~ are not expanded in '" .. shown(name) .. "'; "
            .. "name a directory, use %j in a directive, or put a literal name in single quotes"
    end
end

-- Returns the mistake in the words after the directory of KEEP, if there is one.
local function check_time(words)
    local texts, seconds = {}, 0
    for index = 3, #words do
        texts[#texts + 1] = words[index].text
    end
    local text = table.concat(texts, " ")
    local rest = text:lower():gsub("(%d+%.?%d*) *(%a+) *", function(number, unit)
        local factor = UNIT_SECONDS[unit] or #unit > 2 and UNIT_SECONDS[unit:match("^(.*)s$") or ""]
        seconds = seconds + tonumber(number) * (factor or 0)
        return factor and ""
    end)
    if rest ~= "" or seconds <= 0 or seconds > KEEP_SECONDS_MAX then
        return "KEEP takes one directory and a time, but '" .. shown(text) .. "' follows; "
            .. "expected a time with a unit, such as 12h or 14d, and at most 365d"
    end
end

-- Returns the mistake in the words after SCRATCH, if there is one.
local function check_size(words)
    local texts = {}
    for index = 2, #words do
        texts[#texts + 1] = words[index].text
    end
    local text = table.concat(texts, " ")
    local number, prefix, suffix = text:lower():match("^([%d.]+) *([kmgtp]?)(%a*)$")
    local base = prefix and (prefix == "" and PLAIN_UNITS[suffix] or prefix ~= "" and UNIT_BASES[suffix])
    local bytes = base and (tonumber(number) or 0) * base ^ (("kmgtp"):find(prefix, 1, true))
    if not bytes or bytes < SCRATCH_BYTES_MIN or bytes >= 2 ^ 64 then
        return "SCRATCH takes a size of at least 64K, such as 500G, but '" .. shown(text) .. "' follows"
    end
end

local function is_admire(text)
    return text:upper():gsub("^%-%-", ""):find("^ADM_")
end

-- Returns the mistake in the text after #BB_LUA, if there is one.
local function check_directive(text)
    if text:find("\\", 1, true) then
        return "a directive cannot contain a backslash; start each line with a keyword"
    elseif text:find("^[^ \t]") then
        return "a space must follow " .. DIRECTIVE
    end
    local words, mistake = split(text)
    if not words then
        return mistake
    elseif #words == 0 then
        return "a keyword is missing"
    elseif is_admire(text:match("%S+")) then
        return nil
    end
    local keyword = words[1].text:upper()
    if keyword == "SCRATCH" then
        return check_size(words)
    elseif not KEYWORDS[keyword] and keyword ~= "POLICY" then
        local choices = "IN, CACHE_TREE, WRITE_BACK_TREE, KEEP, SYNC, PURGE, RETAIN, DISCARD, "
            .. "SCRATCH or POLICY"
        return "unknown keyword '" .. shown(words[1].text) .. "'; use " .. choices
    elseif #words == 1 then
        return words[1].text .. " needs at least one name"
    end
    for index = 2, #words do
        mistake = mistake or check_name(keyword, words[index], index == 2, index == #words)
    end
    if keyword == "KEEP" and #words > 2 then
        return mistake or check_time(words)
    end
    return mistake
end

-- True for a line such as `#BB SYNC a` or `#bb_lua SYNC a`.
local function resembles_directive(text)
    local first, second = text:upper():match("^(#%S*)%s*(%S*)")
    return first and (first:find("^#BB[-_]?LUA")
        or (first == "#BB" or first:find("^#BB[-_:]")
            or is_near(first, DIRECTIVE) and not first:find("BB_LUA$"))
        and (KEYWORDS[second] or second == "SCRATCH" or second == "POLICY" or second == "LUA"
            or is_admire(second)))
end

-- Returns the word that ends the here-document of a command, which may be another job's script.
local function here_document_end(command)
    local at = command:find("<<", 1, true)
    return at and command:match("^[- \t\"'\\]*([%a_][^%s\"';|&<>)]*)", at + 2)
end

-- Returns a message for each wrong directive, and for each that Slurm would ignore.
local function check_script(file)
    local mistakes, omitted, number, has_gap, has_command, document_end = {}, 0, 0, false, false, nil
    for line in file:lines() do
        number = number + 1
        has_gap = has_gap or line ~= "\r" and line:find("^[^#]")
        local text = line:gsub("^%s+", ""):gsub("\r$", "")
        local mistake
        if document_end then
            document_end = text ~= document_end and document_end
        elseif text:find("^[^#]") then
            has_command, document_end = true, here_document_end(text)
        elseif text:sub(1, #DIRECTIVE) ~= DIRECTIVE then
            mistake = resembles_directive(text) and "the line is ignored; a directive starts with #BB_LUA"
        elseif has_command then
            mistake = "the directive is ignored; move it before the first command"
        elseif has_gap then
            mistake = "Slurm ignores directives from the first indented line on; remove the indentation"
        else
            mistake = check_directive(text:sub(#DIRECTIVE + 1))
        end
        if mistake and #mistakes < MESSAGES_MAX then
            mistakes[#mistakes + 1] = "line " .. number .. ": " .. mistake
        elseif mistake then
            omitted = omitted + 1
        end
    end
    if omitted > 0 then
        mistakes[#mistakes + 1] = "and " .. omitted .. " more"
    end
    return mistakes
end

local function quoted(text)
    return "'" .. text:gsub("'", "'\\''") .. "'"
end

local function is_scratch(keyword)
    return keyword:gsub("[\"']", ""):upper() == "SCRATCH"
end

-- True if Slurm passes on a directive of the script whose first word `is_wanted` accepts.
local function has_directive(job_script, is_wanted)
    local file = io.open(job_script)
    if not file then
        return false
    end
    local found = false
    for line in file:lines() do
        found = is_wanted(line:match("^" .. DIRECTIVE .. "%s+(%S+)") or "")
        if found or line:find("^[^#\r]") then
            break
        end
    end
    file:close()
    return found
end

-- Returns the result of `bbctl slurm check`. Only jobs with ADM_ directives pay for this process.
local function check_admire(job_script)
    local command = quoted(SCRIPTS .. "/controller.sh") .. " check <" .. quoted(job_script)
    local pipe = assert(io.popen(command .. ' 2>&1 >/dev/null; echo "=$?"'))
    local output, status = (pipe:read("*a") or ""):match("^(.-)\n?=(%d+)\n$")
    pipe:close()
    if status == "0" then
        return slurm.SUCCESS
    end
    return slurm.ERROR, output ~= "" and output or "the check of the ADM_ directives was killed"
end

-- Runs controller.sh, and returns a hook's result. No text of a user reaches this shell.
local function run(action, job_id, uid)
    local script = quoted(SCRIPTS .. "/controller.sh")
    local number = job_id and assert(job_id:match("^%d+$"), "the job id is not a number") or ""
    local command = script .. " " .. action .. " " .. number
    if uid then
        command = command .. " " .. assert(uid:match("^%d+$"), "the uid is not a number")
            .. (slurm.SLURM_BB_BUSY and " polled" or "")
    end
    local reason
    -- Without KillMode=mixed, stopping slurmctld's unit signals all its processes. Slurm would record
    -- the resulting error as final, but it repeats a hook that it has killed. So the hook carries on.
    for _ = 1, ATTEMPTS do
        -- In Lua 5.1, close() does not return the exit status.
        local pipe = assert(io.popen(command .. ' 2>&1; echo "=$?"'))
        local output, status = (pipe:read("*a") or ""):match("^(.*)=(%d+)\n$")
        pipe:close()
        if job_id and (status == "0" or status == STATUS_BUSY) and output ~= "" then
            slurm.log_info("burstbay: job %s: %s", number, shown((output:gsub("\n$", ""))))
        end
        if status == "0" then
            return slurm.SUCCESS, output
        elseif status == STATUS_BUSY and slurm.SLURM_BB_BUSY then
            return slurm.SUCCESS, slurm.SLURM_BB_BUSY
        end
        reason = status and tonumber(status) <= 128 and output:gsub("\n$", "")
        if reason and status ~= STATUS_BUSY then
            break
        end
        os.execute("/bin/sleep 2")
    end
    return slurm.ERROR, reason or "the staging command was killed " .. ATTEMPTS .. " times"
end

-- Returns the hooks that start and that poll a stage. A Slurm that polls does not limit the hooks
-- that run at once. Its jobs therefore stage within a poll, which can tell Slurm to come back later.
local function staging_hooks(direction)
    local function start(job_id, _, uid)
        if slurm.SLURM_BB_BUSY then
            return slurm.SUCCESS
        end
        return run(direction, job_id, uid)
    end
    local function poll(job_id, _, uid, _, job)
        -- Slurm keeps polling for a job that was cancelled.
        local state = job and job.burst_buffer_state
        if state == "teardown" or state == "complete" then
            return slurm.ERROR, "Slurm no longer waits for this staging"
        end
        return run(direction, job_id, uid)
    end
    return start, poll
end

local function succeed()
    return slurm.SUCCESS
end

function slurm_bb_job_process(job_script)
    local file, reason = io.open(job_script)
    if not file then
        return slurm.ERROR, reason
    end
    local mistakes = check_script(file)
    file:close()
    if #mistakes > 0 then
        return slurm.ERROR, table.concat(mistakes, "\n")
    end
    if has_directive(job_script, is_scratch) then
        local status, refusal = run("scratch")
        if status ~= slurm.SUCCESS then
            return status, refusal
        end
    end
    if has_directive(job_script, is_admire) then
        return check_admire(job_script)
    end
    return slurm.SUCCESS
end

function slurm_bb_paths(job_id, job_script, path_file)
    local variables = ""
    if has_directive(job_script, is_scratch) then
        local status, output = run("scratch", job_id)
        if status ~= slurm.SUCCESS then
            return status, output
        end
        variables = "BB_SCRATCH=" .. output
    end
    -- These variables make task-prolog.sh and task-epilog.sh act. Slurm gives them to all steps, and
    -- then sets the id of each but the batch step. That one could inherit an id from its submitter.
    if has_directive(job_script, is_admire) then
        variables = variables .. "BB_ADM_JOB=" .. job_id .. "\nSLURM_STEP_ID=\n"
    end
    if variables ~= "" then
        local file = assert(io.open(path_file, "a"))
        assert(file:write(variables))
        assert(file:close())
    end
    return slurm.SUCCESS
end

slurm_bb_data_in, slurm_bb_test_data_in = staging_hooks("in")
slurm_bb_data_out, slurm_bb_test_data_out = staging_hooks("out")

-- A job that is cancelled before its start, or with --hurry, has no stage-out.
function slurm_bb_job_teardown(job_id, job_script, _, uid)
    if job_script and has_directive(job_script, is_scratch) then
        return run("teardown", job_id, uid)
    elseif slurm.SLURM_BB_BUSY then
        return run("teardown")
    end
    return slurm.SUCCESS
end

function slurm_bb_get_status()
    -- Slurm would hide the text of an error.
    local _, output = run("status")
    return slurm.SUCCESS, output
end

-- Jobs share the buffer, so there is nothing to allocate or release.
slurm_bb_pools = succeed
slurm_bb_setup = succeed
slurm_bb_real_size = succeed
slurm_bb_pre_run = succeed
slurm_bb_post_run = succeed
