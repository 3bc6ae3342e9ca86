"""Pure functions that compute when a job is due, from intervals, cron expressions and triggers. Start with
`due`.
"""
