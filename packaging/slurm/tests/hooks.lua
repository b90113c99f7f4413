-- Runs the hooks of burst_buffer.lua without Slurm: lua5.1 tests/hooks.lua, in packaging/slurm.

slurm = { SUCCESS = 0, ERROR = -1 }
dofile("burst_buffer.lua")

local function submit(script)
    local path = os.tmpname()
    local file = assert(io.open(path, "w"))
    assert(file:write(script))
    file:close()
    local status, message = slurm_bb_job_process(path)
    os.remove(path)
    return status, message or ""
end

local count = 0
for case in io.lines("tests/directives.txt") do
    local verdict, script = case:match("^([^-].-) *|(.*)$")
    if verdict then
        local status, message = submit((script:gsub("<LF>", "\n")))
        local is_rejected = status == slurm.ERROR and message:find(verdict:gsub("^%? ", ""), 1, true)
        assert(verdict == "ok" and status == slurm.SUCCESS or is_rejected, case .. ": " .. message)
        count = count + 1
    end
end
assert(count > 20, "tests/directives.txt has too few cases")

local _, message = submit("#!/bin/sh\n#BB_LUA IN\n\n#BB_LUA IN a\n#BB_LUA DISCARD a/../\n")
assert(message:find("^line 2: [^\n]*\nline 5: cannot discard[^\n]*$"), message)

_, message = submit(("#BB_LUA IN\n"):rep(50))
assert(message:find("\nline 20: [^\n]*\nand 30 more$"), message)

-- The prefix is not filled in, so the script is missing.
local status, reason = slurm_bb_data_in("7")
assert(status == slurm.ERROR and reason:find("controller.sh"), reason)
assert(select("#", slurm_bb_data_out("7")) == 2 and slurm_bb_get_status() == slurm.SUCCESS)
